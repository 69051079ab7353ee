//! Defines the kinds of protection against double charges that the drill compares.

use crate::store::StoreKind;

/// A protection mode, which is passed to the service in its `--protection` flag.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mode {
    pub(crate) name: &'static str,
    /// What the drill must demonstrate in this mode.
    pub(crate) claim: Option<Claim>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// Each order is charged exactly once.
    Once,
    /// At least one order must be charged more than once. If none is, the injected faults were
    /// harmless, so the results of the better-protected modes prove nothing.
    Harm,
}

/// The modes, ordered from no protection to full protection.
pub(crate) const MODES: &[Mode] = &[
    Mode {
        name: "none",
        claim: Some(Claim::Harm),
    },
    Mode {
        name: "device-key",
        claim: None,
    },
    Mode {
        name: "lock",
        claim: Some(Claim::Harm),
    },
    Mode {
        name: "idempotent",
        claim: Some(Claim::Harm),
    },
    Mode {
        name: "recover",
        claim: Some(Claim::Once),
    },
    Mode {
        name: "all",
        claim: Some(Claim::Once),
    },
];

impl Mode {
    /// Returns this mode with its claim adjusted for `store`. A volatile store can lose the record
    /// that an at-most-once call has started, so distlock doesn't guarantee a single charge there.
    pub(crate) fn on(self, store: StoreKind) -> Mode {
        match (self.claim, store) {
            (Some(Claim::Once), StoreKind::VolatileRedis) => Mode {
                claim: None,
                ..self
            },
            _ => self,
        }
    }

    pub(crate) fn parse(name: &str) -> Result<&'static Mode, String> {
        MODES.iter().find(|mode| mode.name == name).ok_or_else(|| {
            let names: Vec<_> = MODES.iter().map(|mode| mode.name).collect();
            format!("it is one of {}", names.join(", "))
        })
    }
}
