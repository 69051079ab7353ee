//! Turns the rows of `table.rs` into functions with real attributes.
//!
//! A row only says which arguments each attribute has. Their values are expressions that look up the
//! running program, and every body interprets that program's steps. One compiled function therefore
//! serves many programs.

use super::{Call, Returned};
use crate::store::Boxed;

/// A compiled function.
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) attributes: Vec<Attribute>,
    pub(super) entry: Entry,
}

#[derive(Clone, Copy)]
pub(super) enum Entry {
    Async(fn(Call, usize) -> Boxed<'static, Returned>),
    Blocking(fn(Call, usize) -> Returned),
}

impl Row {
    pub(super) fn is_blocking(&self) -> bool {
        matches!(self.entry, Entry::Blocking(_))
    }
}

/// The name of an attribute, followed by its arguments, such as `wait` and `on_lost=finish`.
pub(super) struct Attribute(pub(super) Vec<String>);

impl Attribute {
    pub(super) fn parse(text: &str) -> Attribute {
        let words: Vec<_> = text.split_whitespace().collect();
        let text = words.join(" ").replace(" = ", "=");
        Attribute(text.split(' ').map(str::to_owned).collect())
    }

    pub(super) fn has(&self, word: &str) -> bool {
        self.0.iter().any(|known| known == word)
    }
}

// Input:
//     f1: async [once key idempotent] [distributed_lock key on_lost=finish];
//
// Output, in addition to an entry in `ROWS`:
//     #[once(key = call.key(0), idempotent = call.level(0).idempotent)]
//     #[distributed_lock(key = call.key(1), on_lost = finish)]
//     async fn f1(call: Call, amount: usize) -> Returned { call.body().await }
//
// The parameters' real names start with `_`, so that a row may leave them out of its fingerprint.
macro_rules! rows {
    ($($name:ident: $shape:ident $([$($word:tt)*])+;)*) => {
        $(function! {
            ($name $shape _call _amount) []
            [(0 _lease0 _token0) (1 _lease1 _token1) (2 _lease2 _token2)]
            $([$($word)*])+
        })*

        /// The functions, with the simplest ones first.
        pub(in crate::sim::programs) static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| vec![$(Row {
            name: stringify!($name),
            attributes: vec![$(Attribute::parse(stringify!($($word)*))),+],
            entry: entry!($shape $name),
        }),*]);
    };
}

macro_rules! entry {
    (blocking $name:ident) => {
        Entry::Blocking($name)
    };
    ($shape:ident $name:ident) => {
        Entry::Async(|call, amount| Box::pin($name(call, amount)))
    };
}

/// Expands the next attribute of a row, or the function once no attribute is left.
macro_rules! function {
    ($head:tt $done:tt [$level:tt $($levels:tt)*] [$kind:ident $($word:tt)*] $($lower:tt)*) => {
        arguments! { $head $level ($done $kind [$($levels)*] $($lower)*) [] $($word)* }
    };
    (($name:ident async $call:ident $amount:ident) [$($attribute:tt)*] $levels:tt) => {
        $($attribute)*
        async fn $name($call: Call, $amount: usize) -> Returned {
            $call.body().await
        }
    };
    (($name:ident boxed $call:ident $amount:ident) [$($attribute:tt)*] $levels:tt) => {
        $($attribute)*
        fn $name($call: Call, $amount: usize) -> Pin<Box<dyn Future<Output = Returned> + Send>> {
            Box::pin(async move { $call.body().await })
        }
    };
    (($name:ident blocking $call:ident $amount:ident) [$($attribute:tt)*] $levels:tt) => {
        $($attribute)*
        fn $name($call: Call, $amount: usize) -> Returned {
            block_on($call.body())
        }
    };
}

/// Expands the next argument of an attribute, or the attribute once no argument is left.
///
/// Every attribute confirms the rules that a row can break, because a confirmed function has to
/// keep the same promises as any other.
macro_rules! arguments {
    ($head:tt $level:tt ([$($done:tt)*] $kind:ident $($rest:tt)*) [$($argument:tt)*]) => {
        function! {
            $head
            [$($done)* #[$kind(
                $($argument)*
                allow(retry_overrides_wait, first_key_may_vary, manager_is_missing),
                crate = facade
            )]]
            $($rest)*
        }
    };
    ($head:tt $level:tt $rest:tt [$($done:tt)*] $name:ident = $word:ident $($more:tt)*) => {
        arguments! { $head $level $rest [$($done)* $name = $word,] $($more)* }
    };
    ($head:tt $level:tt $rest:tt $done:tt $name:ident $($more:tt)*) => {
        argument! { $name $name $head $level ($head $level $rest $done $($more)*) }
    };
}

/// Supplies an argument's value. An argument without its own rule takes the field of `Level` that
/// has the same name.
macro_rules! argument {
    (@ ($head:tt $level:tt $rest:tt [$($done:tt)*] $($more:tt)*) $($argument:tt)*) => {
        arguments! { $head $level $rest [$($done)* $($argument)*,] $($more)* }
    };
    (global $name:tt $head:tt $level:tt $then:tt) => { argument! { @ $then $name } };
    (blocking $name:tt $head:tt $level:tt $then:tt) => { argument! { @ $then $name } };
    (at_most_once $name:tt $head:tt $level:tt $then:tt) => { argument! { @ $then $name } };
    (definite $name:tt $head:tt $level:tt $then:tt) => {
        argument! { @ $then $name = Error::Declined }
    };
    (lease $name:tt $head:tt ($at:tt $lease:tt $token:tt) $then:tt) => {
        argument! { @ $then $name = $lease }
    };
    (fencing_token $name:tt $head:tt ($at:tt $lease:tt $token:tt) $then:tt) => {
        argument! { @ $then $name = $token }
    };
    (skip $name:tt ($f:tt $shape:tt $call:tt $amount:tt) $level:tt $then:tt) => {
        argument! { @ $then $name($amount) }
    };
    (fingerprint $name:tt ($f:tt $shape:tt $call:tt $amount:tt) $level:tt $then:tt) => {
        argument! { @ $then $name = $call.amount() }
    };
    (name $name:tt ($f:tt $shape:tt $call:tt $amount:tt) $level:tt $then:tt) => {
        argument! { @ $then $name = stringify!($f) }
    };
    (manager $name:tt ($f:tt $shape:tt $call:tt $amount:tt) ($at:tt $($_:tt)*) $then:tt) => {
        argument! { @ $then $name = $call.locks($at) }
    };
    (key $name:tt ($f:tt $shape:tt $call:tt $amount:tt) ($at:tt $($_:tt)*) $then:tt) => {
        argument! { @ $then $name = $call.keys($at).remove(0) }
    };
    (keys $name:tt ($f:tt $shape:tt $call:tt $amount:tt) ($at:tt $($_:tt)*) $then:tt) => {
        argument! { @ $then $name = $call.keys($at) }
    };
    (or_else $name:tt ($f:tt $shape:tt $call:tt $amount:tt) ($at:tt $($_:tt)*) $then:tt) => {
        argument! { @ $then $name = move |error| $call.or_else($at, error) }
    };
    (recover $name:tt ($f:tt blocking $call:tt $amount:tt) ($at:tt $($_:tt)*) $then:tt) => {
        argument! { @ $then $name = block_on($call.recover($at)) }
    };
    (recover $name:tt ($f:tt $shape:tt $call:tt $amount:tt) ($at:tt $($_:tt)*) $then:tt) => {
        argument! { @ $then $name = $call.recover($at) }
    };
    ($field:tt $name:tt ($f:tt $shape:tt $call:tt $amount:tt) ($at:tt $($_:tt)*) $then:tt) => {
        argument! { @ $then $name = $call.level($at).$name }
    };
}

pub(super) use {argument, arguments, entry, function, rows};
