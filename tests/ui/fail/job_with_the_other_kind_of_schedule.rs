#[distlock::scheduled("0 2 * * *", key = "a")]
async fn without_a_name() {}

#[distlock::scheduled(key = "b", every = "0 2 * * *", due = "2h")]
async fn cron_for_every() {}

#[distlock::scheduled(key = "c", cron = "@every 5m")]
async fn every_for_cron() {}

fn main() {}
