//! The functions for a crowd of calls on one hot key. The main table has few plain ones with `keys`.

use super::*;

rows! {
    h0: async [distributed_lock keys wait];
    h1: async [distributed_lock keys wait on_drop=finish];
    h2: async [distributed_lock keys ttl wait max_hold lease];
    h3: async [distributed_lock keys wait release=background];
    h4: async [distributed_lock keys ttl wait or_else max_hold on_lost=finish reentrant];
    h5: async [distributed_lock keys wait retry manager];
    h6: blocking [distributed_lock keys wait blocking];
    h7: async [distributed_lock keys wait] [distributed_lock key];
    h8: async [distributed_lock keys wait] [once key idempotent];
}
