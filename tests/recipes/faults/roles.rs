//! The entry point of the child process that holds the lock in a scenario. The process makes one
//! call, and cancels that call if it reads a line from standard input.
//!
//! Tests that need another kind of child process use the same entry point.

use harness::process::{emit, role};
use tokio::sync::mpsc;

use crate::queue::consumer;
use crate::replica::Replica;
use crate::seats::rush::replicas;

#[tokio::test]
async fn child_entry() {
    let Some((name, urls)) = role() else {
        return;
    };
    // Print a newline to end libtest's unfinished `test ... ` line.
    println!();

    let (sender, mut commands) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .try_for_each(|line| sender.send(line))
    });

    let call = match name.as_str() {
        replicas::ROLE => return replicas::serve(&urls[0], &urls[1], &urls[2]).await,
        #[cfg(feature = "recipe-rates")]
        crate::rates::ROLE => return crate::rates::call_ten_times(&urls[0]).await,
        consumer::ROLE => return consumer::run(&urls, commands.recv()).await,
        crate::stripe::ROLE => crate::stripe::holder(&urls[2]),
        scenario => crate::find_scenario(scenario).holder,
    };
    let holder = Replica::connect(&urls[0], &urls[1], "holder").await;
    tokio::select! {
        _ = holder.call(call) => emit("returned", ""),
        _ = commands.recv() => emit("dropped", ""),
    }

    commands.recv().await;
    emit("closed", holder.close().await);
}
