//! A mail provider that records each email as soon as it arrives, and responds a second later.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use harness::server::free_port;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum State {
    Up,
    /// Takes 14 s for each email.
    Slow,
    /// Accepts emails, but holds back the responses.
    Silent,
    /// Refuses new connections, and finishes the ones that it has accepted.
    Down,
}

#[derive(Clone)]
pub(super) struct Provider {
    pub(super) address: String,
    state: watch::Sender<State>,
    sent: Arc<Mutex<Vec<u64>>>,
}

impl Provider {
    pub(super) fn start() -> Provider {
        let provider = Provider {
            address: format!("127.0.0.1:{}", free_port()),
            state: watch::Sender::new(State::Up),
            sent: Arc::default(),
        };
        tokio::spawn(provider.clone().serve());
        provider
    }

    pub(super) fn set(&self, state: State) {
        self.state.send_replace(state);
    }

    /// Returns the recipient of each email so far.
    pub(super) fn sent(&self) -> Vec<u64> {
        self.sent.lock().unwrap().clone()
    }

    async fn serve(self) {
        loop {
            self.until(|state| state != State::Down).await;
            let listener = TcpListener::bind(&self.address).await.unwrap();
            loop {
                tokio::select! {
                    // Accept the pending connections first, because closing would reset them.
                    biased;
                    accepted = listener.accept() => {
                        tokio::spawn(self.clone().respond(accepted.unwrap().0));
                    }
                    () = self.until(|state| state == State::Down) => break,
                }
            }
        }
    }

    async fn respond(self, mut stream: TcpStream) -> io::Result<()> {
        let user = stream.read_u64().await?;
        self.sent.lock().unwrap().push(user);

        let is_slow = *self.state.borrow() == State::Slow;
        tokio::time::sleep(Duration::from_secs(if is_slow { 14 } else { 1 })).await;
        self.until(|state| state != State::Silent).await;
        stream.write_u8(1).await
    }

    async fn until(&self, is_wanted: impl Fn(State) -> bool) {
        let mut states = self.state.subscribe();
        states.wait_for(|state| is_wanted(*state)).await.unwrap();
    }
}
