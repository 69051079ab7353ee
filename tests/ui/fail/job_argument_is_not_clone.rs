struct Db;

#[distlock::scheduled(key = "report", every = "1h")]
async fn report(_db: Db) {}

fn main() {}
