// The mistake is a warning. Only this line makes it fail.
#![deny(deprecated)]

use distlock::scheduled;

#[scheduled(key = "report", cron = "* */5 * * * *")]
async fn report() {}

#[scheduled(key = "poll", cron = "0-59 */5 * * * *")]
async fn poll() {}

#[scheduled(key = "watch", cron = "* * 9-17 * * *")]
async fn watch() {}

#[scheduled(key = "tick", cron = "* * * * * * *")]
async fn tick() {}

fn main() {}
