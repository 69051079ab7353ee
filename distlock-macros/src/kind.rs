//! The attributes that lock a function.

/// An attribute that locks a function. The two differ only in their defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Lock,
    Once,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Lock => "distributed_lock",
            Kind::Once => "once",
        }
    }
}
