// The mistake is a warning. Only this line makes it fail.
#![deny(deprecated)]

use distlock::scheduled;

#[scheduled(key = "report", cron = "* 2 * * *")]
async fn report() {}

#[scheduled(key = "poll", cron = "0-59 2 * * *")]
async fn poll() {}

#[scheduled(key = "watch", cron = "* 9-17 * * *")]
async fn watch() {}

#[scheduled(key = "export", cron = "0 * 2 * * *")]
async fn export() {}

fn main() {}
