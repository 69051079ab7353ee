//! Includes the runtime's real code for the Redis socket, queue and wire format, and provides stubs
//! for the other modules that this code imports.
#![allow(dead_code, reason = "the model uses only a part of the included files")]

#[path = "../../../distlock-runtime/src/builtin/redis"]
pub(crate) mod redis {
    pub(crate) mod protocol {
        pub(crate) mod command;
        pub(crate) mod replies;

        /// Stubs for command batching. The loom model doesn't need to send batches, because a batch
        /// is assembled while the socket's mutex is held.
        pub(crate) mod batches {
            use super::command::Command;

            pub(crate) struct BatchScript {
                pub(crate) text: String,
                pub(crate) hash: String,
                pub(crate) is_release: bool,
            }

            pub(crate) struct Member {
                pub(crate) script: &'static BatchScript,
                pub(crate) key_count: usize,
                pub(crate) common_count: usize,
                pub(crate) all: Command,
            }

            impl Member {
                pub(crate) fn parts(&self) -> [&[u8]; 3] {
                    [self.all.encoded(), &[], &[]]
                }
            }
        }
    }

    pub(crate) mod transport {
        pub(crate) mod socket;

        pub(crate) mod stream {
            use std::sync::Arc;
            use std::sync::atomic::AtomicBool;

            use tokio::io::{AsyncRead, AsyncWrite};

            use super::socket::Socket;
            use crate::builtin::net::names::NameWatch;

            pub(crate) struct Stream {
                pub(crate) reader: Box<dyn AsyncRead + Send + Unpin>,
                pub(crate) writer: Box<dyn AsyncWrite + Send + Unpin>,
            }

            impl Stream {
                pub(crate) fn into_socket(self, broken: Arc<AtomicBool>) -> Socket {
                    Socket::new(self, broken, NameWatch)
                }
            }
        }
    }
}

mod net {
    pub(super) mod names {
        pub(crate) struct NameWatch;
    }

    pub(super) mod silence {
        pub(crate) struct Silence;

        impl Silence {
            pub(crate) fn new() -> Silence {
                Silence
            }

            #[allow(clippy::unused_self, reason = "the socket calls this as a method")]
            pub(crate) fn end(&self) {}
        }
    }
}
