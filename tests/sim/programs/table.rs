//! The annotated functions that programs are built from.
//!
//! Each row has a name, a shape, and up to three attributes with the arguments that are present. The
//! first rows have few arguments, so that a failure can shrink to them. The later rows cover every
//! legal pair of arguments, which a test in `distlock-macros/src/coverage.rs` checks.

#![allow(deprecated, reason = "not every row needs its `allow(..)`")]
#![allow(unused_variables, reason = "only some attributes read `amount`")]
#![allow(clippy::used_underscore_binding, clippy::large_futures)]

pub(super) mod hot_key;

use std::pin::Pin;
use std::sync::LazyLock;

use distlock::{distributed_lock, once};

use super::functions::{Attribute, Entry, Row, argument, arguments, entry, function, rows};
use super::{Call, Error, Returned};
use crate::sim::facade;
use crate::sim::threads::block_on;

rows! {
    f0: async [distributed_lock key];
    f1: async [once key idempotent skip];
    f2: async [distributed_lock key wait];
    f3: async [distributed_lock key retry];
    f4: async [distributed_lock keys wait];
    f5: async [once key idempotent];
    f6: async [distributed_lock key wait mode=read];
    f7: async [distributed_lock keys wait mode=read];
    f8: async [distributed_lock key wait permits];
    f9: async [distributed_lock key wait min_hold];
    f10: async [distributed_lock key wait fencing_token];
    f11: async [distributed_lock key wait on_drop=finish];
    f12: async [distributed_lock key wait max_hold];
    f13: async [distributed_lock key wait idempotent];
    f14: async [distributed_lock keys wait idempotent];
    f15: async [once key idempotent definite];
    f16: blocking [distributed_lock key wait blocking];
    f17: async [distributed_lock key wait min_hold permits];
    f18: async [distributed_lock key wait max_hold on_lost=finish];
    f19: async [distributed_lock key wait idempotent on_drop=finish];
    f20: async [once key idempotent recover settle];
    f21: async [once keys idempotent recover settle];
    f22: async [distributed_lock key on_lost=finish release=background mode=exclusive];
    f23: blocking [distributed_lock key wait idempotent blocking];
    f24: async [once key idempotent recover settle max_hold];
    f25: async [once key idempotent recover settle on_lost=finish];
    f26: async [once key idempotent recover settle on_drop=cancel];
    f27: async [distributed_lock key global wait on_drop=cancel lease];
    f28: async [distributed_lock key global wait backoff release=background];
    f29: async [once key idempotent recover settle max_hold on_lost=finish];
    f30: async [distributed_lock key wait min_hold on_drop=finish release=background permits];
    f31: async [distributed_lock key ttl on_lost=finish lease mode=write reentrant];
    f32: blocking [once key idempotent recover settle max_hold blocking];
    f33: boxed [distributed_lock key ttl wait retry release=background watchdog];
    f34: boxed
        [distributed_lock key global idempotent on_lost=finish release=confirmed mode=write
         manager];
    f35: async
        [distributed_lock key wait max_hold on_lost=cancel on_drop=finish release=confirmed lease
         permits];
    f36: async
        [distributed_lock key wait backoff min_hold on_lost=finish on_drop=finish
         release=background permits];
    f37: async
        [distributed_lock key global wait on_drop=finish release=confirmed watchdog fencing_token
         manager];
    f38: async
        [distributed_lock key ttl or_else min_hold on_lost=finish release=confirmed permits
         manager];
    f39: blocking [distributed_lock key wait min_hold max_hold watchdog permits blocking manager];
    f40: async
        [distributed_lock keys wait min_hold max_hold on_lost=cancel on_drop=finish
         release=background lease mode=write manager];
    f41: blocking
        [distributed_lock key ttl wait or_else min_hold max_hold watchdog mode=read blocking
         manager];
    f42: blocking
        [distributed_lock key global wait backoff or_else on_lost=finish release=background
         mode=read blocking manager];
    f43: async
        [distributed_lock key global wait retry backoff idempotent or_else max_hold
         release=background watchdog lease];
    f44: blocking
        [distributed_lock key global wait retry min_hold max_hold on_lost=finish watchdog permits
         reentrant blocking];
    f45: blocking
        [distributed_lock key ttl wait idempotent fingerprint max_hold release=background watchdog
         lease fencing_token blocking];
    f46: blocking
        [distributed_lock key global wait retry idempotent fingerprint at_most_once recover settle
         on_lost=finish lease fencing_token mode=exclusive blocking];
    f47: async
        [distributed_lock key global ttl wait retry or_else min_hold max_hold on_lost=finish
         on_drop=finish release=confirmed watchdog lease mode=read reentrant];
    f48: blocking
        [distributed_lock keys ttl wait retry backoff or_else min_hold on_lost=finish
         release=background watchdog lease fencing_token mode=exclusive reentrant blocking manager];
    f49: async
        [distributed_lock keys global ttl wait retry backoff or_else min_hold max_hold
         on_lost=finish on_drop=cancel release=background watchdog lease permits reentrant manager];
    f50: async
        [distributed_lock key global ttl wait retry backoff or_else min_hold max_hold
         on_lost=cancel on_drop=cancel release=background watchdog lease mode=read reentrant
         manager];
    f51: async
        [distributed_lock key global wait retry backoff idempotent name at_most_once keep_doubt
         or_else max_hold on_lost=finish on_drop=cancel release=background watchdog lease
         fencing_token mode=write];
    f52: async
        [distributed_lock keys ttl wait idempotent name fingerprint skip at_most_once definite
         recover settle or_else max_hold on_lost=cancel on_drop=cancel release=confirmed watchdog
         lease fencing_token mode=exclusive reentrant manager];
    f53: blocking
        [once key global ttl wait retry backoff idempotent name fingerprint skip definite recover
         settle keep_doubt or_else max_hold on_lost=finish release=confirmed watchdog lease
         fencing_token mode=write reentrant blocking manager];
    f54: async
        [once keys global ttl wait retry backoff idempotent name fingerprint skip at_most_once
         definite recover settle keep_doubt max_hold on_lost=cancel on_drop=finish
         release=background watchdog lease fencing_token mode=exclusive reentrant manager];
    f55: async [distributed_lock key wait] [distributed_lock key wait];
    f56: async [once key idempotent] [once key idempotent];
    f57: async [distributed_lock key wait idempotent] [distributed_lock key or_else];
    f58: async [distributed_lock key wait max_hold] [once key idempotent];
    f59: async [once key idempotent] [distributed_lock key or_else max_hold];
    f60: async [once key idempotent] [distributed_lock key wait idempotent];
    f61: async [distributed_lock key wait permits] [distributed_lock key wait permits];
    f62: async [distributed_lock key wait min_hold permits] [distributed_lock key wait];
    f63: async [distributed_lock key wait idempotent] [distributed_lock key wait idempotent];
    f64: async [once key idempotent recover settle] [once key idempotent];
    f65: async [once key idempotent recover settle] [distributed_lock keys wait];
    f66: blocking [once key idempotent blocking] [distributed_lock key or_else blocking];
    f67: async
        [distributed_lock key wait max_hold on_lost=finish]
        [distributed_lock key wait permits];
    f68: async [once key idempotent skip] [distributed_lock key wait idempotent skip];
    f69: async
        [distributed_lock key wait min_hold permits]
        [distributed_lock key wait min_hold permits];
    f70: async
        [distributed_lock key wait max_hold on_lost=finish]
        [once key idempotent recover settle];
    f71: async [once key idempotent recover settle] [once key idempotent recover settle];
    f72: blocking
        [distributed_lock key wait max_hold blocking]
        [distributed_lock key wait permits blocking];
    f73: async
        [distributed_lock key wait idempotent on_drop=finish]
        [distributed_lock key wait min_hold max_hold permits];
    f74: async
        [once key idempotent recover settle max_hold]
        [distributed_lock key wait min_hold permits];
    f75: async
        [once key idempotent recover settle max_hold on_lost=finish]
        [distributed_lock key wait permits];
    f76: async
        [distributed_lock key ttl backoff on_drop=cancel watchdog]
        [distributed_lock keys or_else max_hold permits];
    f77: async
        [distributed_lock key or_else min_hold on_drop=finish manager]
        [distributed_lock key wait on_lost=cancel on_drop=cancel mode=read];
    f78: blocking
        [once key idempotent recover settle blocking]
        [distributed_lock key wait min_hold permits blocking];
    f79: async
        [distributed_lock key idempotent name fingerprint on_lost=cancel fencing_token manager]
        [distributed_lock key wait max_hold on_drop=finish];
    f80: blocking
        [distributed_lock key wait lease mode=read blocking manager]
        [distributed_lock key global wait fencing_token blocking];
    f81: boxed
        [distributed_lock key ttl idempotent or_else on_lost=finish on_drop=finish watchdog
         manager]
        [distributed_lock key on_lost=finish on_drop=cancel mode=read];
    f82: async
        [distributed_lock key wait on_lost=cancel on_drop=cancel lease fencing_token manager]
        [distributed_lock keys wait or_else on_lost=finish lease permits];
    f83: async
        [distributed_lock key wait watchdog lease mode=write reentrant]
        [distributed_lock key global wait release=background lease permits reentrant];
    f84: boxed
        [distributed_lock key ttl wait retry or_else on_lost=finish on_drop=finish permits]
        [distributed_lock key backoff min_hold max_hold on_drop=finish permits];
    f85: async
        [distributed_lock key wait or_else on_lost=cancel on_drop=finish mode=read manager]
        [once key ttl retry idempotent at_most_once keep_doubt on_lost=cancel fencing_token
         mode=write];
    f86: blocking
        [distributed_lock key ttl mode=exclusive blocking]
        [once keys wait idempotent recover settle on_lost=finish watchdog lease fencing_token
         blocking manager];
    f87: async
        [once key ttl wait idempotent definite keep_doubt on_lost=cancel release=background
         mode=write]
        [distributed_lock key ttl retry idempotent or_else on_lost=finish on_drop=finish lease];
    f88: blocking
        [distributed_lock key ttl wait idempotent at_most_once watchdog lease blocking]
        [distributed_lock key global wait idempotent skip or_else watchdog blocking];
    f89: async
        [once keys global wait idempotent definite recover settle keep_doubt max_hold
         on_lost=finish release=background lease fencing_token]
        [distributed_lock key global on_lost=finish watchdog lease];
    f90: async
        [distributed_lock keys global ttl wait backoff release=background permits]
        [distributed_lock key global wait retry backoff or_else min_hold release=background lease
         permits];
    f91: async
        [once key global wait idempotent or_else on_lost=finish lease]
        [distributed_lock key global wait backoff min_hold on_drop=finish release=confirmed
         watchdog permits manager];
    f92: async
        [distributed_lock key wait retry on_lost=finish on_drop=cancel mode=write manager]
        [distributed_lock key global wait backoff or_else on_lost=cancel release=background
         watchdog lease permits manager];
    f93: async
        [distributed_lock key wait min_hold watchdog fencing_token manager]
        [distributed_lock key ttl wait backoff or_else min_hold max_hold on_drop=finish watchdog
         lease permits manager];
    f94: boxed
        [once key global wait backoff idempotent name recover settle on_drop=finish
         release=background manager]
        [once key idempotent name skip or_else on_lost=finish on_drop=finish watchdog];
    f95: boxed
        [distributed_lock keys idempotent or_else max_hold on_lost=cancel on_drop=finish]
        [once key global backoff idempotent recover settle or_else on_lost=cancel on_drop=cancel
         release=background reentrant manager];
    f96: async
        [distributed_lock key global retry min_hold max_hold on_drop=cancel release=background
         permits]
        [distributed_lock key ttl wait backoff idempotent recover settle or_else max_hold
         mode=exclusive manager];
    f97: async
        [once keys idempotent at_most_once keep_doubt or_else on_drop=finish lease]
        [once keys ttl wait idempotent name skip recover settle on_lost=finish watchdog
         fencing_token reentrant];
    f98: async
        [distributed_lock key ttl retry backoff idempotent skip recover settle keep_doubt
         on_drop=finish release=background lease mode=write reentrant]
        [distributed_lock key wait backoff idempotent or_else on_lost=cancel];
    f99: boxed
        [once key wait backoff idempotent name at_most_once keep_doubt or_else on_lost=cancel
         on_drop=cancel release=confirmed watchdog]
        [distributed_lock keys ttl idempotent name skip recover settle or_else on_lost=finish
         on_drop=finish];
    f100: blocking
        [distributed_lock key global wait retry min_hold max_hold release=background lease permits
         blocking manager]
        [once key wait retry idempotent recover settle on_lost=finish fencing_token blocking
         manager];
    f101: async
        [distributed_lock key global ttl wait backoff or_else on_lost=cancel on_drop=cancel lease
         mode=read reentrant]
        [distributed_lock key global wait retry min_hold max_hold on_lost=finish release=background
         lease mode=write reentrant];
    f102: async
        [distributed_lock key ttl wait idempotent name watchdog lease]
        [once key global wait retry idempotent name skip or_else on_lost=finish on_drop=finish
         release=background lease fencing_token mode=exclusive reentrant];
    f103: blocking
        [distributed_lock key retry backoff max_hold on_lost=finish lease mode=read reentrant
         blocking]
        [distributed_lock key global wait backoff or_else min_hold max_hold on_lost=finish
         release=background watchdog fencing_token mode=exclusive reentrant blocking manager];
    f104: async
        [distributed_lock key global ttl wait or_else min_hold max_hold on_lost=cancel
         on_drop=finish release=background lease permits reentrant]
        [distributed_lock key global wait min_hold max_hold on_lost=cancel on_drop=finish watchdog
         lease permits reentrant manager];
    f105: async
        [once key wait retry idempotent skip definite recover settle keep_doubt max_hold
         on_lost=finish watchdog fencing_token manager]
        [distributed_lock key ttl backoff idempotent skip at_most_once on_lost=finish lease
         fencing_token reentrant manager];
    f106: blocking
        [distributed_lock keys global ttl wait backoff min_hold max_hold on_lost=finish
         release=confirmed watchdog lease permits blocking]
        [distributed_lock key ttl backoff or_else max_hold on_lost=finish release=confirmed
         watchdog mode=read reentrant blocking manager];
    f107: blocking
        [distributed_lock keys ttl wait idempotent skip at_most_once recover settle blocking]
        [distributed_lock keys wait backoff idempotent name skip at_most_once definite recover
         settle on_lost=finish watchdog lease fencing_token mode=exclusive blocking];
    f108: async
        [distributed_lock keys ttl wait retry backoff min_hold max_hold on_lost=finish watchdog
         lease fencing_token mode=write reentrant manager]
        [distributed_lock key global ttl wait retry backoff or_else max_hold on_lost=cancel
         on_drop=cancel watchdog lease mode=read reentrant];
    f109: async
        [distributed_lock key global retry or_else on_lost=cancel on_drop=cancel release=confirmed
         watchdog lease permits reentrant manager]
        [distributed_lock key global wait retry backoff idempotent name fingerprint skip
         at_most_once definite recover settle keep_doubt or_else max_hold on_lost=cancel
         on_drop=cancel release=confirmed watchdog lease mode=write reentrant manager];
    f110: async
        [once keys wait retry backoff idempotent name fingerprint skip definite recover settle
         keep_doubt or_else max_hold on_lost=cancel on_drop=finish release=confirmed watchdog lease
         fencing_token mode=exclusive reentrant]
        [distributed_lock key ttl wait retry backoff or_else min_hold max_hold on_lost=finish
         on_drop=cancel release=confirmed watchdog lease permits reentrant];
    f111: blocking
        [distributed_lock keys global ttl wait retry backoff or_else min_hold max_hold
         on_lost=finish release=background watchdog lease mode=exclusive reentrant blocking
         manager]
        [distributed_lock key global wait retry backoff idempotent name fingerprint skip
         at_most_once definite recover settle keep_doubt max_hold on_lost=finish release=background
         watchdog lease mode=write reentrant blocking manager];
    f112: async
        [once key global ttl wait retry backoff idempotent name skip at_most_once definite recover
         settle keep_doubt or_else max_hold on_lost=finish on_drop=cancel release=background
         watchdog fencing_token mode=exclusive reentrant]
        [once keys global ttl wait retry backoff idempotent name fingerprint skip at_most_once
         definite recover settle or_else max_hold on_lost=cancel on_drop=cancel release=background
         watchdog lease fencing_token mode=exclusive reentrant manager];
    f113: async
        [once key idempotent recover settle]
        [distributed_lock key wait permits]
        [distributed_lock key wait min_hold permits];
    f114: async
        [once key idempotent recover settle]
        [once key idempotent recover settle]
        [distributed_lock key wait min_hold permits];
    f115: async
        [once key idempotent recover settle]
        [distributed_lock key wait max_hold]
        [distributed_lock key wait or_else min_hold permits];
    f116: blocking
        [once key idempotent recover settle blocking]
        [distributed_lock key wait permits blocking]
        [distributed_lock key wait min_hold permits blocking];
    f117: async
        [distributed_lock key global wait on_lost=finish lease permits]
        [distributed_lock key ttl wait or_else max_hold mode=read reentrant manager]
        [once key ttl wait retry idempotent or_else on_lost=finish];
    f118: async
        [once key wait retry idempotent at_most_once definite keep_doubt or_else max_hold
         release=confirmed watchdog]
        [distributed_lock key global or_else on_lost=cancel on_drop=finish fencing_token manager]
        [distributed_lock key global ttl min_hold watchdog permits];
    f119: blocking
        [distributed_lock key wait retry max_hold release=background reentrant blocking]
        [once key global idempotent definite watchdog lease fencing_token mode=exclusive blocking]
        [distributed_lock key ttl wait retry backoff min_hold on_lost=finish permits blocking];
    f120: async
        [distributed_lock key retry backoff on_lost=cancel fencing_token reentrant]
        [distributed_lock key backoff idempotent name max_hold on_drop=finish watchdog lease
         mode=write reentrant]
        [once key global idempotent name recover settle max_hold watchdog lease mode=write];
    f121: async
        [once key global backoff idempotent at_most_once or_else max_hold mode=write]
        [distributed_lock key wait retry backoff min_hold max_hold on_lost=finish release=confirmed
         permits]
        [distributed_lock key wait idempotent skip or_else on_lost=finish watchdog lease
         fencing_token];
    f122: boxed
        [distributed_lock key global wait max_hold on_lost=finish on_drop=finish]
        [distributed_lock key wait idempotent fingerprint or_else on_lost=finish on_drop=cancel]
        [distributed_lock key global ttl wait backoff max_hold on_lost=cancel on_drop=cancel
         release=confirmed watchdog permits reentrant manager];
    f123: async
        [distributed_lock key backoff max_hold on_lost=cancel watchdog lease reentrant]
        [once key global ttl wait idempotent name fingerprint skip recover settle on_lost=finish
         on_drop=cancel watchdog manager]
        [distributed_lock key wait on_lost=finish fencing_token mode=write reentrant];
    f124: async
        [once keys wait idempotent name fingerprint recover settle keep_doubt max_hold
         on_lost=cancel watchdog mode=exclusive]
        [distributed_lock key global ttl wait min_hold max_hold release=confirmed mode=read]
        [once key wait backoff idempotent keep_doubt on_lost=finish fencing_token mode=exclusive
         reentrant];
    f125: async
        [distributed_lock keys wait idempotent at_most_once keep_doubt max_hold on_lost=finish
         on_drop=finish watchdog fencing_token reentrant manager]
        [distributed_lock key global wait retry backoff max_hold on_lost=finish permits reentrant
         manager]
        [once keys global wait idempotent at_most_once definite keep_doubt on_lost=finish];
    f126: blocking
        [distributed_lock key global wait retry idempotent fingerprint at_most_once definite
         recover settle watchdog reentrant blocking]
        [distributed_lock key global ttl wait idempotent name fingerprint skip at_most_once or_else
         max_hold on_lost=finish lease mode=exclusive blocking]
        [distributed_lock key or_else max_hold watchdog lease reentrant blocking];
    f127: async
        [distributed_lock key global ttl wait backoff or_else min_hold max_hold on_lost=finish
         on_drop=cancel release=confirmed lease mode=read reentrant manager]
        [distributed_lock key global ttl wait retry backoff on_lost=cancel on_drop=finish
         release=background watchdog fencing_token mode=write reentrant]
        [distributed_lock keys wait retry backoff max_hold on_lost=finish on_drop=cancel
         release=confirmed watchdog lease mode=read reentrant manager];
    f128: blocking
        [distributed_lock keys global backoff or_else min_hold release=background watchdog lease
         mode=read reentrant blocking manager]
        [once key global wait retry backoff idempotent name fingerprint skip definite recover
         settle on_lost=finish release=background watchdog lease mode=exclusive reentrant blocking]
        [once key global ttl wait backoff idempotent name skip at_most_once recover settle
         on_lost=finish fencing_token mode=write blocking];
    f129: boxed
        [distributed_lock key global ttl wait backoff or_else min_hold max_hold on_lost=cancel
         on_drop=finish release=background mode=exclusive manager]
        [distributed_lock keys global ttl wait retry or_else max_hold on_lost=cancel on_drop=cancel
         release=background mode=read reentrant manager]
        [once keys global ttl wait retry idempotent name fingerprint skip at_most_once definite
         recover settle keep_doubt or_else max_hold on_lost=finish on_drop=finish watchdog
         mode=exclusive reentrant manager];
    f130: async
        [distributed_lock keys global ttl wait retry or_else min_hold max_hold on_lost=finish
         on_drop=finish watchdog lease mode=read reentrant manager]
        [distributed_lock key global ttl wait retry backoff min_hold on_lost=finish on_drop=finish
         release=confirmed watchdog permits reentrant]
        [distributed_lock keys global ttl wait backoff idempotent name fingerprint skip definite
         recover settle keep_doubt or_else on_lost=cancel on_drop=finish release=background
         watchdog lease fencing_token mode=write reentrant manager];
    f131: async
        [once keys global ttl wait retry backoff idempotent name fingerprint skip definite recover
         settle keep_doubt or_else max_hold on_lost=finish on_drop=cancel release=confirmed
         watchdog lease fencing_token mode=write reentrant manager]
        [distributed_lock key global ttl wait retry backoff or_else min_hold max_hold
         on_lost=cancel release=background watchdog lease permits reentrant]
        [once key global ttl wait idempotent fingerprint skip definite keep_doubt on_lost=finish
         on_drop=finish release=confirmed watchdog lease fencing_token mode=exclusive manager];
    f132: async
        [distributed_lock key global wait retry backoff idempotent name fingerprint skip
         at_most_once definite max_hold on_lost=cancel on_drop=finish release=confirmed watchdog
         fencing_token mode=write reentrant manager]
        [once key global wait retry backoff idempotent name fingerprint skip definite recover
         settle keep_doubt or_else max_hold on_lost=cancel on_drop=cancel release=confirmed
         watchdog mode=write reentrant manager]
        [distributed_lock key global ttl wait retry backoff or_else min_hold max_hold
         on_lost=finish on_drop=finish release=background lease mode=read reentrant manager];
    f133: blocking
        [distributed_lock key global ttl wait backoff idempotent name fingerprint skip at_most_once
         definite recover settle keep_doubt or_else max_hold on_lost=finish release=background
         watchdog lease fencing_token mode=write reentrant blocking manager]
        [once keys global ttl wait retry backoff idempotent fingerprint skip at_most_once definite
         recover settle keep_doubt max_hold on_lost=finish release=background watchdog lease
         fencing_token mode=write reentrant blocking manager]
        [distributed_lock keys global ttl wait retry or_else min_hold max_hold on_lost=finish
         release=background watchdog lease permits reentrant blocking manager];
    f134: async [once key idempotent recover settle] [distributed_lock key wait max_hold permits];
    f135: blocking
        [once key idempotent recover settle blocking]
        [distributed_lock key wait max_hold permits blocking];
    f136: async
        [once key idempotent recover settle manager]
        [distributed_lock key wait max_hold watchdog permits manager]
        [distributed_lock key retry min_hold permits manager];
}
