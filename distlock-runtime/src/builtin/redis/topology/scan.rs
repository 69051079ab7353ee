//! Scans for keys, one server at a time.
//!
//! A `SCAN` walks the whole database regardless of what it matches, so listings that start together
//! share their requests.
//!
//! # Data
//!
//! Each listing in a [`Group`] has its own position and an inbox of keys. A listing whose inbox is
//! empty waits for its turn, and then scans on behalf of all listings at the same position.
//!
//! # Invariants
//!
//! - A listing only receives replies to requests that were sent after it started.
//! - No listing can block another indefinitely. A listing with a full inbox stops receiving pages,
//!   and later continues from its own position. If a listing isn't polled during its turn, the
//!   others wait for [`MAX_WAIT`] once, and then continue without it.

use std::collections::HashSet;
use std::mem::take;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::timeout;

use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::builtin::redis::protocol::name::Pattern;
use crate::builtin::redis::transport::pool::Pool;
use crate::store::{Reply, is_listed};

/// The number of unread keys at which a listing stops receiving pages that other listings fetch. It
/// later continues from its own position.
const MAX_INBOX_LEN: usize = 10_000;

/// How long a listing waits for another listing in its group to finish a `SCAN`. After one such
/// timeout, it scans without waiting for the others.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// A store's most recent group of listings.
#[derive(Default)]
pub(super) struct Scans(Mutex<Weak<Group>>);

/// Listings that started together.
#[derive(Default)]
struct Group {
    /// The servers to scan. This is set before the first request, after which new listings form
    /// another group.
    servers: OnceLock<Vec<Arc<Pool>>>,
    members: Mutex<Vec<Weak<Member>>>,
    turn: tokio::sync::Mutex<()>,
}

/// The shared part of a listing's state. Other listings in the group use it to deliver keys.
struct Member {
    suffix: Option<String>,
    progress: Mutex<ScanState>,
}

#[derive(Default)]
struct ScanState {
    position: Position,
    inbox: Vec<String>,
}

/// The index of a server, and the `SCAN` cursor there.
#[derive(Clone, Copy, Default, PartialEq)]
struct Position {
    server: usize,
    cursor: u64,
}

/// The scan of one listing.
pub(super) struct Scan<'a> {
    group: Arc<Group>,
    member: Arc<Member>,
    prefix: &'a str,
    timeout: Duration,
    takes_turns: bool,
    /// How many more servers may fail before the scan returns an error.
    spare: usize,
    /// The keys returned so far, for removing duplicates. `SCAN` may repeat a key, and a key may
    /// exist on several servers.
    seen: HashSet<String>,
}

impl Scans {
    /// Begins a scan of `servers` that tolerates up to `spare` failed servers.
    pub(super) async fn begin<'a>(
        &self,
        servers: Reply<'_, Vec<Arc<Pool>>>,
        spare: usize,
        pattern: Pattern<'a>,
        timeout: Duration,
    ) -> Result<Scan<'a>> {
        let group = self.group_for(pattern);
        let member = Arc::new(Member {
            suffix: pattern.suffix.map(str::to_owned),
            progress: Mutex::default(),
        });
        group.add(&member);

        // Yield so that other listings in this task can join the group.
        yield_now().await;
        let servers = servers.await?;
        group.servers.get_or_init(|| servers);

        Ok(Scan {
            group,
            member,
            prefix: pattern.prefix,
            timeout,
            takes_turns: true,
            spare,
            seen: HashSet::new(),
        })
    }

    fn group_for(&self, pattern: Pattern<'_>) -> Arc<Group> {
        let can_share = pattern.prefix.is_empty() && pattern.suffix.is_none_or(is_listed);
        if !can_share {
            return Arc::default();
        }

        let mut latest = self.0.lock();
        let open = latest.upgrade().filter(|it| it.servers.get().is_none());
        let group = open.unwrap_or_default();
        *latest = Arc::downgrade(&group);
        group
    }
}

impl Group {
    fn add(&self, member: &Arc<Member>) {
        let mut members = self.members.lock();
        members.retain(|member| member.strong_count() > 0);
        members.push(Arc::downgrade(member));
    }

    /// Returns the listings that want the page at `position`.
    fn members_at(&self, position: Position) -> Vec<Arc<Member>> {
        let wants_page = |member: &Arc<Member>| {
            let progress = member.progress.lock();
            progress.position == position && progress.inbox.len() < MAX_INBOX_LEN
        };
        let members = self.members.lock();
        members
            .iter()
            .filter_map(Weak::upgrade)
            .filter(wants_page)
            .collect()
    }
}

impl Member {
    /// Adds the page at `position` to the inbox and advances the position, unless another listing
    /// already delivered that page.
    fn deliver(&self, position: Position, cursor: u64, keys: Vec<String>) {
        let mut progress = self.progress.lock();
        if progress.position == position {
            let server = position.server + usize::from(cursor == 0);
            progress.position = Position { server, cursor };
            progress.inbox.extend(keys);
        }
    }
}

impl Scan<'_> {
    pub(super) fn servers(&self) -> &[Arc<Pool>] {
        self.group.servers.get().map_or(&[], Vec::as_slice)
    }

    /// Runs at most one `SCAN`. Returns the new keys, along with `self` if there are more pages.
    pub(super) async fn next_page(mut self) -> Result<(Vec<String>, Option<Self>)> {
        let group = self.group.clone();
        let mut turn = group.turn.try_lock().ok();
        if turn.is_none() && self.takes_turns && self.wanted().is_some() {
            turn = timeout(MAX_WAIT, group.turn.lock()).await.ok();
            self.takes_turns = turn.is_some();
        }

        if let Some((server, position)) = self.wanted()
            && let Err(error) = boxed(self.scan(&server, position)).await
        {
            self.spare = self.spare.checked_sub(1).ok_or(error)?;
            self.member.deliver(position, 0, Vec::new());
        }
        drop(turn);

        let (mut keys, position) = {
            let mut progress = self.member.progress.lock();
            (take(&mut progress.inbox), progress.position)
        };
        keys.retain(|key| self.seen.insert(key.clone()));
        Ok((
            keys,
            (position.server < self.servers().len()).then_some(self),
        ))
    }

    /// Returns the server and position to scan next. Returns `None` if the inbox still has unread
    /// keys, or if the scan is complete.
    fn wanted(&self) -> Option<(Arc<Pool>, Position)> {
        let ScanState { position, inbox } = &*self.member.progress.lock();
        let server = self.servers().get(position.server)?;
        inbox.is_empty().then(|| (server.clone(), *position))
    }

    /// Scans one page for all listings that want it.
    async fn scan(&self, server: &Arc<Pool>, position: Position) -> Result<()> {
        let members = self.group.members_at(position);
        let mut patterns = Vec::new();
        for member in &members {
            patterns.push(Pattern {
                prefix: self.prefix,
                suffix: member.suffix.as_deref(),
            });
        }

        let scan = || async {
            let connection = server.get(server.connector.connect_timeout()).await?;
            connection
                .scan(&patterns, position.cursor, self.timeout)
                .await
        };
        let (cursor, keys) = match scan().await {
            // The server may have closed an idle connection.
            Err(error) if error.is_interrupted() => scan().await?,
            found => found?,
        };

        for (member, keys) in members.iter().zip(keys) {
            member.deliver(position, cursor, keys);
        }
        Ok(())
    }
}
