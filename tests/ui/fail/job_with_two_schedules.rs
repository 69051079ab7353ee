#[distlock::scheduled(key = "report", every = "1h")]
#[distlock::scheduled(key = "report", every = "90m")]
async fn report() {}

fn main() {}
