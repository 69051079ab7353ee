#[distlock::scheduled(key = "report", every = "1h")]
async fn report() -> u32 {
    7
}

fn main() {}
