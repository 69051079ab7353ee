//! Runs the `shop` with a release of distlock, for the tests in `tests/it/releases`.
//!
//! | Arguments | What the program does |
//! |---|---|
//! | `<url> write` | Writes every part that the release has, prints their names, and waits to be killed |
//! | `<url> check <part>..` | Checks the parts that today's code has written |
//! | `<url> contend <file>` | Takes turns with another process until it is killed |

// This module has the same path as in `tests/it`.
#[path = "."]
mod releases {
    pub(crate) mod shop;

    /// Every result names its author, which shows whether a call has replayed it or has run.
    const AUTHOR: &str = "the release";
}

use std::time::Duration;

use distlock::{LockManager, LockManagerBuilder};

use self::releases::shop;

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [url, command @ ..] = &arguments[..] else {
        panic!("the first argument must be a store's URL");
    };

    let patient = builder(url)
        .ttl(shop::TTL)
        .connect_timeout(shop::MINUTE)
        .command_timeout(shop::MINUTE);
    let locks = patient.build().await.unwrap();

    match command {
        ["write"] => write(&locks, url).await,
        #[cfg(not(before = "stacks"))]
        ["check", parts @ ..] => shop::check(&locks, parts, "today's code").await,
        ["contend", file] => loop {
            shop::locks::take_a_turn(&locks, file.as_ref()).await;
        },
        _ => panic!("unknown command: {command:?}"),
    }
}

fn builder(url: &str) -> LockManagerBuilder {
    LockManager::builder().url(url).owner("shop-1")
}

async fn write(locks: &LockManager, url: &str) {
    locks.migrate().await.unwrap();
    let (mut parts, _guards) = shop::write(locks, url).await;

    // Whoever opens the data has to wait for these leases, so keep them short.
    #[cfg(not(before = "marks"))]
    {
        let locks = builder(url).ttl(Duration::from_secs(6));
        shop::marks::start_charges(&locks.build().await.unwrap()).await;
        parts.push("crashes".to_owned());
    }

    println!("{}", parts.join(" "));
    std::future::pending().await
}
