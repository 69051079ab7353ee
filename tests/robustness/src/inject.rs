//! Injects the planned faults one at a time, and undoes each one after its planned duration.

use std::time::{Duration, Instant};

use harness::faketime::FakeClock;
use harness::proxy::{Proxy, Trip, Way};
use harness::server::Server;
use redis::cmd;
use tokio::time::sleep;

use crate::client::ttl;
use crate::clients::Clients;
use crate::loss::{Ahead, Broken, CLIENTS, Loss, POSTGRES, SAVED, SERVER, STEP, STEP_OF_ONE};
use crate::plan::{Fault, FaultKind};
use crate::rights;
use crate::scale::scaled_millis;
use crate::settings::Topology;
use crate::timestamp::Timestamp;
use crate::world::World;

/// Injects faults into the clients and their network connections. Returns the number of faults
/// injected.
pub(crate) async fn break_clients(
    world: &World,
    clients: &mut Clients,
    faults: &[Fault],
    until: Instant,
) -> usize {
    inject_in_order(world, faults, until, async |fault| {
        of_client(world, clients, fault).await
    })
    .await
}

/// Injects faults until the deadline, and returns how many it injected. The `inject` callback
/// returns the affected client or server, in the format of [`Broken::who`].
async fn inject_in_order(
    world: &World,
    faults: &[Fault],
    until: Instant,
    mut inject: impl AsyncFnMut(&Fault) -> String,
) -> usize {
    let mut made = 0;
    for fault in faults {
        // Wait for the planned delay before this fault.
        sleep(fault.after).await;
        if Instant::now() >= until {
            break;
        }
        world.note(&format!("fault {fault}"));
        let from = Timestamp::now();
        let who = inject(fault).await;
        // A killed client never comes back.
        let to = if fault.kind == FaultKind::Kill {
            Timestamp::MAX
        } else {
            Timestamp::now()
        };
        world.note(&Broken { who, from, to }.line());
        world.note(&format!(
            "fault end of {:?} of {}",
            fault.kind, fault.victim
        ));
        made += 1;
    }
    made
}

async fn of_client(world: &World, clients: &mut Clients, fault: &Fault) -> String {
    let client = &clients.all[fault.victim];
    let who = client.number.to_string();
    match fault.kind {
        FaultKind::Stop => {
            client.child.stop();
            sleep(fault.lasts).await;
            client.child.cont();
        }
        FaultKind::Kill => clients.replace(world, fault.victim).await,
        FaultKind::StepClient(seconds) => {
            let clock = client
                .clock
                .as_ref()
                .expect("a run with clock faults has clocks");
            clock.jump_to(seconds);
            sleep(fault.lasts).await;
            clock.jump_to(0);
        }
        kind => {
            let is_shared = client.links.is_empty();
            let links = if is_shared {
                world.shared(fault.victim)
            } else {
                &client.links
            };
            break_links(links, kind, fault.lasts, world.request_marker()).await;
            links.iter().for_each(Proxy::pass);
            if is_shared {
                return CLIENTS.to_owned();
            }
        }
    }
    who
}

/// Injects a network fault. `request` is a string that every lock request contains.
async fn break_links(links: &[Proxy], kind: FaultKind, lasts: Duration, request: &str) {
    match kind {
        FaultKind::BlackHole => links.iter().for_each(Proxy::blackhole),
        FaultKind::SlowReplies(millis) => slow(links, millis),
        FaultKind::SlowThenDeaf(millis) => {
            slow(links, millis);
            // Wait long enough for a renewal to be sent.
            sleep(ttl() / 2).await;
            links.iter().for_each(Proxy::blackhole);
            sleep(ttl()).await;
        }
        FaultKind::LostReplies => links.iter().for_each(|link| link.hold(Way::Replies)),
        FaultKind::LateReply => links
            .iter()
            .for_each(|link| link.arm(request, 0, Trip::LateReply(ttl()))),
        FaultKind::LateRequest => links
            .iter()
            .for_each(|link| link.arm(request, 0, Trip::Late(ttl()))),
        FaultKind::Refuse => {
            for link in links {
                link.refuse().await;
            }
        }
        _ => {}
    }
    sleep(lasts).await;
    match kind {
        FaultKind::LostReplies => links.iter().for_each(Proxy::reset),
        FaultKind::Refuse => {
            for link in links {
                link.accept().await;
            }
        }
        _ => {}
    }
}

fn slow(links: &[Proxy], millis: u64) {
    for link in links {
        link.delay(Way::Replies, Duration::from_millis(millis));
    }
}

/// Injects faults into the servers. Returns the number of faults injected.
pub(crate) async fn break_servers(world: &World, faults: &[Fault], until: Instant) -> usize {
    inject_in_order(world, faults, until, async |fault| {
        of_server(world, fault).await;
        if world.topology == Topology::Postgres {
            POSTGRES.to_owned()
        } else {
            SERVER.to_owned()
        }
    })
    .await
}

async fn of_server(world: &World, fault: &Fault) {
    if let Some(backend) = world.backend() {
        return backend.inject(world, fault).await;
    }
    let primaries = world.primaries().await;
    let Some(server) = primaries.get(fault.victim % primaries.len().max(1)) else {
        return;
    };
    let (keys, from) = (world.locks_of(server).await, Timestamp::now());
    inject(world, server, fault).await;
    world.wait_until_ready(server).await;
    world.wait_until_converged().await;
    // Check for an unplanned failover, because merely pausing a primary can be enough to cause one.
    if !fault.kind.may_replace() && world.has_replicas() && !server.is_primary().await {
        journal_failover(
            world,
            server,
            keys,
            [from, Timestamp::now(), Timestamp::now()],
        )
        .await;
    }
}

async fn inject(world: &World, server: &Server, fault: &Fault) {
    match fault.kind {
        FaultKind::Freeze | FaultKind::Crash | FaultKind::Failover | FaultKind::Isolate => {
            replace(world, server, fault).await;
        }
        FaultKind::Restart | FaultKind::RestartWithData | FaultKind::ShutDown => {
            restart(world, server, fault).await;
        }
        FaultKind::Flush => {
            let (keys, from) = (world.locks_of(server).await, Timestamp::now());
            let _ = server.query::<()>(&cmd("FLUSHALL")).await;
            journal_loss(
                world,
                "flush",
                keys,
                [from, Timestamp::now(), Timestamp::now()],
            );
        }
        FaultKind::StepServer(seconds) => {
            let keys = world.locks_of(server).await;
            step(
                world,
                server.clock().expect("each has its own"),
                keys,
                fault,
                seconds,
            )
            .await;
        }
        FaultKind::MoveSlot => world.move_slot(fault.victim, fault.lasts).await,
        FaultKind::FreezeSentinels(many) => {
            let frozen = || {
                world
                    .sentinels()
                    .iter()
                    .cycle()
                    .skip(fault.victim)
                    .take(many)
            };
            frozen().for_each(|sentinel| sentinel.freeze());
            sleep(fault.lasts).await;
            frozen().for_each(|sentinel| sentinel.thaw());
        }
        FaultKind::RestartSentinel => {
            let sentinel = &world.sentinels()[fault.victim % world.sentinels().len()];
            sentinel.kill();
            sleep(fault.lasts).await;
            sentinel.restart().await;
        }
        FaultKind::Forbid(right) => {
            rights::take(server, right).await;
            sleep(fault.lasts).await;
            rights::give_back(server, world.topology).await;
        }
        kind => without_loss(server, kind, fault.lasts).await,
    }
}

/// Logs to the journal that a server may have lost data between `from` and `to`. `back` is when it
/// started responding again.
fn journal_loss(world: &World, why: &str, keys: Vec<String>, [from, to, back]: [Timestamp; 3]) {
    world.journal.note_at(
        from,
        "-",
        &Loss {
            why: why.to_owned(),
            from,
            to,
            back,
            keys,
        }
        .line(),
    );
}

/// Records in the journal that a failover may have lost data. `began` is the start of the fault
/// that caused the failover. `to` and `back` have the same meaning as in [`Loss`].
async fn journal_failover(
    world: &World,
    old: &Server,
    keys: Vec<String>,
    [began, to, back]: [Timestamp; 3],
) {
    let (why, from) = world.failover(old, began).await;
    let from = from.min(to);
    let to = world.offsets.idle_since(old, to).max(from);
    journal_loss(world, why, keys, [from, to, back]);
}

/// Injects a fault that may cause a failover, which loses the writes that aren't replicated yet.
async fn replace(world: &World, server: &Server, fault: &Fault) {
    let has_replicas = world.has_replicas();
    // If there are replicas, extend the fault so that it usually lasts long enough to trigger a
    // failover.
    let lasts = if has_replicas {
        fault.lasts * 4
    } else {
        fault.lasts
    };
    let (keys, from) = (world.locks_of(server).await, Timestamp::now());
    match fault.kind {
        FaultKind::Freeze => {
            server.freeze();
            sleep(lasts).await;
            server.thaw();
        }
        FaultKind::Crash => {
            server.kill();
            // Locks acquired after this point can't be lost, because they are all granted by the
            // new primary. Clients never reconnect to the old one.
            let to = Timestamp::now();
            world.wait_for_successor(server).await;
            journal_failover(world, server, keys, [from, to, Timestamp::now()]).await;
            return server.restart().await;
        }
        FaultKind::Isolate => {
            world.isolate(server, true);
            sleep(lasts).await;
            world.isolate(server, false);
        }
        _ => {
            world.fail_over(server, fault.victim).await;
            // Wait, because the old primary accepts writes until it learns of the failover.
            sleep(ttl()).await;
        }
    }
    if !has_replicas {
        return;
    }
    tokio::select! {
        () = world.wait_until_converged() => {}
        // Stop waiting once all clients have disconnected from the old primary, even though it
        // stays writable for about ten seconds.
        () = world.wait_until_drained(server), if world.topology == Topology::Sentinel => {}
    }
    let to = Timestamp::now();
    // Wait until all nodes agree on their roles before checking for a failover. If the server is
    // still the primary, no data was lost.
    world.wait_until_converged().await;
    if !server.is_primary().await {
        journal_failover(world, server, keys, [from, to, to]).await;
    }
}

async fn restart(world: &World, server: &Server, fault: &Fault) {
    if fault.kind == FaultKind::ShutDown {
        server.shut_down().await;
        sleep(fault.lasts).await;
        return server.relaunch().await;
    }
    if world.topology == Topology::Redlock {
        // A Redlock server that loses its data must stay down until all the locks that it granted
        // have expired.
        server.kill();
        sleep(fault.lasts.max(ttl() + scaled_millis(300))).await;
        return server.restart().await;
    }
    let (keys, from) = (world.locks_of(server).await, Timestamp::now());
    let is_saved =
        fault.kind == FaultKind::RestartWithData && server.query::<()>(&cmd("SAVE")).await.is_ok();
    server.kill();
    // The period of data loss ends here, because the server can't grant any locks while it is down.
    let to = Timestamp::now();
    if is_saved {
        server.relaunch().await;
    } else {
        sleep(fault.lasts).await;
        server.restart().await;
    }
    if world.topology == Topology::Sentinel {
        // Make the server a primary again, because it was the primary when it was killed. In
        // production, the configuration file that the sentinels rewrite would restore that role.
        let _ = server
            .query::<()>(cmd("REPLICAOF").arg("NO").arg("ONE"))
            .await;
    }
    let back = Timestamp::now();
    world.wait_until_converged().await;
    if server.is_primary().await {
        journal_loss(
            world,
            if is_saved { SAVED } else { "restart" },
            keys,
            [from, to, back],
        );
    } else {
        // The server has lost its data, and a failover has followed.
        journal_loss(
            world,
            "restart and failover",
            keys,
            [from, Timestamp::now(), Timestamp::now()],
        );
    }
}

/// Shifts the clock of the server that stores `keys`, and restores it after the fault. Either the
/// shift or the restore moves the clock forward, which makes existing leases expire early.
pub(crate) async fn step(
    world: &World,
    clock: &FakeClock,
    keys: Vec<String>,
    fault: &Fault,
    seconds: i64,
) {
    let why = if world.topology == Topology::Redlock {
        STEP_OF_ONE
    } else {
        STEP
    };
    let begin = Timestamp::now();
    for (to, is_forward) in [(seconds, seconds > 0), (0, seconds < 0)] {
        let from = Timestamp::now();
        clock.jump_to(to);
        // Wait for the change to take effect, because a server reads its clock only at the start of
        // a batch of requests.
        sleep(Duration::from_millis(5)).await;
        // On Redis, a backward jump also counts as a data loss, because Redis drops a shared lock
        // if the clock goes back while a script is renewing it.
        if is_forward || !matches!(world.topology, Topology::Postgres | Topology::Redlock) {
            journal_loss(
                world,
                why,
                keys.clone(),
                [from, Timestamp::now(), Timestamp::now()],
            );
        }
        if to != 0 {
            sleep(fault.lasts).await;
        }
    }
    // Once the clock has jumped back, the fencing tokens issued before the jump are in the future,
    // because tokens are derived from the server's time.
    let by = Duration::from_secs(seconds.unsigned_abs());
    let [from, to] = if seconds > 0 {
        [begin, Timestamp::now()]
    } else {
        [begin.saturating_sub(by), begin]
    };
    world.note(&Ahead { from, to, by }.line());
    if world.topology == Topology::Redlock {
        // The clock jump pushed the fencing tokens into the future. Wait for the clocks to catch up
        // before the next fault, because losing data before then could make the tokens go
        // backwards.
        sleep(fault.lasts + by).await;
    }
}

async fn without_loss(server: &Server, kind: FaultKind, lasts: Duration) {
    let send = async |command: &mut redis::Cmd| {
        // Ignore errors, because the server may still be down after an earlier fault. In that case,
        // the outage takes the place of this fault.
        let _ = server.query::<()>(command).await;
    };
    match kind {
        FaultKind::Pause => {
            let millis = u64::try_from(lasts.as_millis()).unwrap_or(500);
            send(cmd("CLIENT").arg("PAUSE").arg(millis)).await;
        }
        FaultKind::Disconnect => {
            for kind in ["normal", "pubsub"] {
                send(cmd("CLIENT").arg("KILL").arg("TYPE").arg(kind)).await;
            }
        }
        FaultKind::ForgetScripts => send(cmd("SCRIPT").arg("FLUSH")).await,
        FaultKind::OutOfMemory => {
            send(cmd("CONFIG").arg("SET").arg("maxmemory").arg(1)).await;
            sleep(lasts).await;
            send(cmd("CONFIG").arg("SET").arg("maxmemory").arg(0)).await;
        }
        _ => {}
    }
    sleep(lasts).await;
}
