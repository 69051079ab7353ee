//! Plans the faults, and the moments at which customers tap the pay button. The plan is derived
//! from the seed, and is the same in every mode.

use std::fmt;
use std::time::Duration;

use fastrand::Rng;

use crate::world::{INSTANCES, TTL};

/// The schedule for a run. It consists of groups of orders, and one fault is injected while each
/// group is being paid.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) groups: Vec<Group>,
}

#[derive(Clone, Debug)]
pub(crate) struct Group {
    /// When the customers for this group of orders arrive, relative to the start of the run.
    pub(crate) begins: Duration,
    pub(crate) fault: Fault,
    /// The delay between the payment provider receiving this group's first charge and the start of
    /// the fault. The delay is short, so that the fault hits before the provider responds.
    pub(crate) strikes_after: Duration,
    /// How long the fault lasts.
    pub(crate) lasts: Duration,
    /// The service instance that the fault hits. The first payment request for this group of orders
    /// is sent to that instance.
    pub(crate) instance: usize,
    pub(crate) orders: Vec<Order>,
}

#[derive(Clone, Debug)]
pub(crate) struct Order {
    pub(crate) amount: u32,
    /// The customer's devices. Each has its own idempotency key.
    pub(crate) devices: Vec<Device>,
}

#[derive(Clone, Debug)]
pub(crate) struct Device {
    pub(crate) taps: Vec<Tap>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Tap {
    /// When the customer taps the pay button, relative to the start of the run.
    pub(crate) at: Duration,
    pub(crate) instance: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    FreezeInstance,
    KillInstance,
    FreezeStore,
    RestartStore,
}

impl Plan {
    pub(crate) fn of(seed: u64, quick: bool) -> Plan {
        let mut random = Rng::with_seed(seed);
        let mut faults = [
            Fault::FreezeInstance,
            Fault::KillInstance,
            Fault::FreezeStore,
            Fault::RestartStore,
        ];
        random.shuffle(&mut faults);
        // Freeze and kill different instances, because killing the frozen instance would end its
        // pause early.
        let frozen = random.usize(..INSTANCES);
        let killed = (frozen + random.usize(1..INSTANCES)) % INSTANCES;
        let orders = if quick { 2 } else { 3 };
        let groups = faults.into_iter().zip(0_u32..).map(|(fault, at)| {
            let instance = match fault {
                Fault::FreezeInstance => frozen,
                Fault::KillInstance => killed,
                Fault::FreezeStore | Fault::RestartStore => random.usize(..INSTANCES),
            };
            Group::of(&mut random, fault, instance, at, orders)
        });
        Plan {
            groups: groups.collect(),
        }
    }

    pub(crate) fn orders(&self) -> usize {
        self.groups.iter().map(|group| group.orders.len()).sum()
    }

    pub(crate) fn describe(&self) -> Vec<String> {
        self.groups.iter().map(Group::to_string).collect()
    }
}

impl Group {
    fn of(random: &mut Rng, fault: Fault, instance: usize, at: u32, orders: u32) -> Group {
        let begins = Duration::from_millis(1_900) * at;
        let strikes_after = milliseconds(random, 20, 250);
        let lasts = match fault {
            Fault::FreezeInstance => TTL + milliseconds(random, 800, 1_400),
            Fault::KillInstance => milliseconds(random, 600, 1_200),
            Fault::FreezeStore => TTL + milliseconds(random, 300, 600),
            Fault::RestartStore => milliseconds(random, 50, 300),
        };
        let orders = (0..orders)
            .map(|at| Order::of(random, begins, instance, at))
            .collect();
        Group {
            begins,
            fault,
            strikes_after,
            lasts,
            instance,
            orders,
        }
    }
}

impl Order {
    /// Plans the payment requests for one order: three from the first device and two from the
    /// second.
    ///
    /// For the first order in a group, the first request goes to the instance that the fault will
    /// hit. For the second order, both devices send a request at the same moment to different
    /// instances, like two people paying the same order. The third order is like the first, except
    /// that its first request goes to a different instance.
    fn of(random: &mut Rng, begins: Duration, instance: usize, at: u32) -> Order {
        let begins = begins + Duration::from_millis(450) * at;
        let elsewhere = (instance + at as usize) % INSTANCES;
        let first = Tap {
            at: begins,
            instance: elsewhere,
        };
        let mut later = |least, most| Tap {
            at: begins + milliseconds(random, least, most),
            instance: random.usize(..INSTANCES),
        };
        let second = match at {
            1 => Tap {
                at: begins,
                instance: (elsewhere + 1) % INSTANCES,
            },
            _ => later(80, 200),
        };
        let devices = vec![
            Device {
                taps: vec![first, later(120, 240), later(300, 600)],
            },
            Device {
                taps: vec![second, later(400, 900)],
            },
        ];
        Order {
            amount: random.u32(100..100_000),
            devices,
        }
    }
}

fn milliseconds(random: &mut Rng, least: u64, most: u64) -> Duration {
    Duration::from_millis(random.u64(least..=most))
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (begins, lasts) = (self.begins.as_secs_f64(), self.lasts.as_secs_f64());
        let (orders, what) = (self.orders.len(), self.fault.told(self.instance));
        let after = self.strikes_after.as_millis();
        write!(
            f,
            "after {begins:.1} s {orders} orders are paid; {after} ms into that, {what} for {lasts:.1} s"
        )
    }
}

impl Fault {
    pub(crate) fn told(self, instance: usize) -> String {
        match self {
            Fault::FreezeInstance => format!("instance {instance} stands still"),
            Fault::KillInstance => format!("instance {instance} is killed, and away"),
            Fault::FreezeStore => "the store stands still".to_owned(),
            Fault::RestartStore => "the store is killed, and away".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_produces_the_same_plan() {
        let twice = [Plan::of(7, false), Plan::of(7, false)].map(|plan| format!("{plan:?}"));
        assert_eq!(twice[0], twice[1]);
        assert_ne!(twice[0], format!("{:?}", Plan::of(8, false)));
    }

    #[test]
    fn the_frozen_instance_is_not_the_one_that_is_killed() {
        for seed in 0..200 {
            let plan = Plan::of(seed, true);
            let hit = |fault| {
                plan.groups
                    .iter()
                    .find(|group| group.fault == fault)
                    .map(|group| group.instance)
            };
            assert_ne!(
                hit(Fault::FreezeInstance),
                hit(Fault::KillInstance),
                "seed {seed}"
            );
        }
    }
}
