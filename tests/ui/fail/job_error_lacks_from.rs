#[distlock::scheduled(key = "report", every = "1h")]
async fn report() -> Result<(), std::fmt::Error> {
    Ok(())
}

fn main() {}
