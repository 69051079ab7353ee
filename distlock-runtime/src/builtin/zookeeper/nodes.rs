//! Reads and writes the znodes of a key.
//!
//! Each key has a parent znode, a container whose children are the key's nodes. The parent is
//! created with the first node and removed with the last. Its data shows whether distlock created
//! it, and distlock never deletes a parent that it didn't create.
//!
//! A multi can't branch, so a write has to guess whether the parent or an earlier result exists. If
//! the server's error shows that the guess was wrong, the write is resent with the opposite
//! assumption.

use zookeeper_client::MultiWriteError::OperationFailed;
use zookeeper_client::{CreateMode, Error, MultiReadResult, MultiWriteResult, Stat};

use super::batches::Operation::{Create, Delete, SetData};
use super::batches::WriteResult;
use super::layout::parent_data;
use super::results;
use super::session::Session;
use crate::base::erased::sort_by_key;
use crate::builtin::coordination::{Container, Entry, Node, View};
use crate::store::{Lock, SHORT_RESULT};

/// The maximum number of attempts at one write. Each attempt corrects a guess about whether the
/// parent, the result's folder or an earlier result exists.
const MAX_ATTEMPTS: usize = 8;

/// The maximum number of znodes that one request reads.
const MAX_READ_LEN: usize = 500;

/// Whether the connected server, which may be a follower, is known to be up to date for a read.
#[derive(Clone, Copy)]
pub(super) enum Follower {
    /// The server may lag behind the leader.
    MayLag,
    /// The session has just written, which has brought the server up to date.
    UpToDate,
}

impl Session {
    /// Reads the nodes of a key. For an idempotent lock, also returns the length of its result.
    ///
    /// If the follower may lag behind the leader, this sends a `sync` first.
    pub(super) async fn read(
        &self,
        lock: &Lock<'_>,
        follower: Follower,
    ) -> Result<(View, Option<usize>), Error> {
        let parent = self.layout.parent(lock.key);

        // The client sends a request without waiting to be polled, so the `sync` and the listing
        // are pipelined.
        let synced = match follower {
            Follower::MayLag => Some(self.client.sync("/")),
            Follower::UpToDate => None,
        };
        let listed = self.client.get_children(&parent);
        if let Some(synced) = synced {
            synced.await?;
        }
        let (children, stat) = match listed.await {
            Err(Error::NoNode) => (Vec::new(), None),
            listed => listed.map(|(children, stat)| (children, Some(stat)))?,
        };

        let mut paths: Vec<_> = children
            .iter()
            .map(|child| format!("{parent}/{child}"))
            .collect();
        // The parent's data shows whether distlock created it. Read the data only if its length
        // matches what we would have written, because another application's znode could contain a
        // megabyte.
        let mark = parent_data(lock.key);
        let may_be_ours = !paths.is_empty()
            && stat.is_some_and(|stat| usize::try_from(stat.data_length) == Ok(mark.len()));
        if may_be_ours {
            paths.push(parent);
        }

        let mut found = self.get_all(&paths).await?;
        let owns_container =
            may_be_ours && found.pop().flatten().is_some_and(|(data, _)| data == mark);

        // Read the result after the nodes. Otherwise, a holder could save its result and release
        // the lock between the two reads, and we would see neither its node nor its result.
        let result = if lock.idempotent {
            self.result_length(lock.key).await?
        } else {
            None
        };

        let decode = |(path, found): (String, Option<(Vec<u8>, Stat)>)| {
            let (data, stat) = found?;
            let foreign = || {
                Entry::foreign(&format!(
                    "another client (session {:#x})",
                    stat.ephemeral_owner
                ))
            };
            Some(Node {
                owns_container,
                is_alone: children.len() == 1,
                ..node(path, Entry::decode(&data).unwrap_or_else(foreign), &stat)
            })
        };

        let mut nodes: Vec<_> = paths.into_iter().zip(found).filter_map(decode).collect();
        // Sort by `czxid`, which gives the same order as the sequence numbers until they overflow.
        sort_by_key(&mut nodes, |node| node.created);

        Ok((
            View {
                nodes,
                result: None,
                container: stat.map(|_| Container::default()),
            },
            result,
        ))
    }

    /// Reads the data and stat of each path, with `None` for a znode that is gone.
    pub(super) async fn get_all(
        &self,
        paths: &[String],
    ) -> Result<Vec<Option<(Vec<u8>, Stat)>>, Error> {
        let mut found = Vec::with_capacity(paths.len());
        for chunk in paths.chunks(MAX_READ_LEN) {
            let mut reader = self.client.new_multi_reader();
            for path in chunk {
                reader.add_get_data(path)?;
            }

            for answer in reader.commit().await? {
                found.push(match answer {
                    MultiReadResult::Data { data, stat } => Some((data, stat)),
                    MultiReadResult::Error { err: Error::NoNode } => None,
                    MultiReadResult::Error { err } => return Err(err),
                    _ => return Err(unexpected()),
                });
            }
        }

        if found.len() == paths.len() {
            Ok(found)
        } else {
            Err(unexpected())
        }
    }

    /// Creates the parent and its first child in one multi. Returns `None` if the parent exists.
    pub(super) async fn create_first(
        &self,
        key: &str,
        entry: &Entry,
    ) -> Result<Option<Node>, Error> {
        let operations = vec![
            Create(
                self.layout.parent(key),
                parent_data(key).to_vec(),
                self.options(CreateMode::Container),
            ),
            Create(
                self.layout.new_node(key),
                entry.encode().into(),
                self.options(CreateMode::EphemeralSequential),
            ),
        ];

        match self.batches.write_in_batch(operations).await.as_deref() {
            // Use the parent's stat, because ZooKeeper 3.8.0 returns none for the child. Both
            // znodes have the same zxid.
            Ok(
                [
                    MultiWriteResult::Create { stat, .. },
                    MultiWriteResult::Create { path, .. },
                ],
            ) => {
                self.wrote(stat);
                Ok(Some(Node {
                    version: "0".to_owned(),
                    session: self.client.session_id().0,
                    owns_container: true,
                    is_alone: true,
                    ..node(path.clone(), entry.clone(), stat)
                }))
            }
            Ok(_) => Err(unexpected()),
            Err(OperationFailed {
                index: 0,
                source: Error::NodeExists,
            }) => Ok(None),
            Err(error) => Err(error.clone().into()),
        }
    }

    /// Creates a node at the end of a key's queue. `has_parent` says whether the parent znode is
    /// expected to exist. It is only a hint, because other callers can create or delete the parent
    /// at any time.
    pub(super) async fn append(
        &self,
        key: &str,
        entry: &Entry,
        mut has_parent: bool,
    ) -> Result<(), Error> {
        let data = entry.encode();
        let options = self.options(CreateMode::EphemeralSequential);

        for _ in 0..MAX_ATTEMPTS {
            if has_parent {
                match self
                    .client
                    .create(&self.layout.new_node(key), data.as_bytes(), &options)
                    .await
                {
                    Err(Error::NoNode) => {}
                    created => {
                        self.wrote(&created?.0);
                        return Ok(());
                    }
                }
            } else if self.create_first(key, entry).await?.is_some() {
                return Ok(());
            }

            has_parent = !has_parent;
        }

        Err(Error::NodeExists)
    }

    /// Writes `entry` into a node, or deletes the node if `entry` is `None`. Saves the lock's
    /// result in the same multi. Returns `None` if the node has changed or is gone.
    ///
    /// Deleting a node also tries to delete its parent, because the server cleans up only 10,000
    /// empty containers a minute. If the node appeared to be the only child, the parent is deleted
    /// in the same multi. Otherwise, this takes a later request.
    pub(super) async fn change(
        &self,
        lock: &Lock<'_>,
        node: &Node,
        entry: Option<&Entry>,
    ) -> Result<Option<Node>, Error> {
        let leaves_container = node.owns_container && entry.is_none();
        let mut has_result = false;
        let mut deletes_parent = leaves_container && node.is_alone;

        for _ in 0..MAX_ATTEMPTS {
            let (index, error) = match self
                .commit_change(lock, node, entry, has_result, deletes_parent)
                .await
            {
                Ok(answers) => {
                    if leaves_container && !deletes_parent {
                        self.delete_parent_if_empty(lock.key);
                    }
                    return Ok(Some(self.changed(node, entry, answers.first())));
                }
                Err(OperationFailed { index, source }) => (index, source),
                Err(error) => return Err(error.into()),
            };

            match error {
                // The first operation is the compare-and-swap on the node.
                Error::NoNode | Error::BadVersion if index == 0 => return Ok(None),
                // The result's znode exists, so overwrite it.
                Error::NodeExists => has_result = true,
                // The result's znode was deleted after the last attempt, so create it.
                Error::NoNode if has_result => has_result = false,
                // The result's folder is missing. Folders are created on first use.
                Error::NoNode => {
                    let folder = self.layout.folder_of(lock.key);
                    self.client
                        .mkdir(&folder, &self.options(CreateMode::Persistent))
                        .await?;
                }
                // The parent now has another child or isn't ours to delete, so retry without
                // deleting it.
                Error::NotEmpty | Error::NoAuth | Error::BadVersion if deletes_parent => {
                    deletes_parent = false;
                }
                _ => return Err(error),
            }
        }

        Err(Error::BadVersion)
    }

    /// Deletes a key's parent znode in the background, if it has no children and its data shows
    /// that distlock created it. The data is read again because another znode may have replaced the
    /// parent.
    fn delete_parent_if_empty(&self, key: &str) {
        let client = self.client.clone();
        let parent = self.layout.parent(key);
        let mark = parent_data(key).to_vec();

        self.runtime.spawn(async move {
            let (data, stat) = client.get_data(&parent).await?;
            if data == mark && stat.num_children == 0 {
                client.delete(&parent, Some(0)).await
            } else {
                Ok(())
            }
        });
    }

    /// Sends one attempt of [`change`](Self::change).
    async fn commit_change(
        &self,
        lock: &Lock<'_>,
        node: &Node,
        entry: Option<&Entry>,
        has_result: bool,
        deletes_parent: bool,
    ) -> WriteResult {
        let key = lock.key;
        let version = Some(node.version.parse().map_err(|_| unexpected())?);
        let mut operations = vec![match entry {
            Some(entry) => SetData(node.name.clone(), entry.encode().into(), version),
            None => Delete(node.name.clone(), version),
        }];

        if let Some(save) = &lock.save {
            let path = self.layout.result(key);
            let data = results::encode(save.result, save.keep);
            let persistent = || self.options(CreateMode::Persistent);
            operations.push(if has_result {
                SetData(path, data, None)
            } else {
                Create(path, data, persistent())
            });

            if entry.is_some() {
                // Waiters wake up only on a deletion, and this write keeps the node. To wake them,
                // create and delete a temporary child, which is invisible outside the multi.
                let signal = self.layout.new_node(key);
                operations.extend([
                    Create(signal.clone(), Vec::new(), persistent()),
                    Delete(signal, None),
                ]);
            }
        }

        if deletes_parent {
            operations.push(Delete(self.layout.parent(key), Some(0)));
        }

        // Batch only deletions, because an update needs its own zxid, which might become a fencing
        // token. A deletion that saves a long result is also sent alone, because it could make a
        // shared multi too large.
        if entry.is_none()
            && lock
                .save
                .is_none_or(|save| save.result.len() <= SHORT_RESULT)
        {
            self.batches.write_in_batch(operations).await
        } else {
            self.batches.write_alone(&operations).await
        }
    }

    /// Returns the node after a successful change. For a deletion, that is the old node.
    fn changed(
        &self,
        old: &Node,
        entry: Option<&Entry>,
        answer: Option<&MultiWriteResult>,
    ) -> Node {
        let (Some(entry), Some(MultiWriteResult::SetData { stat })) = (entry, answer) else {
            return old.clone();
        };

        self.wrote(stat);
        Node {
            owns_container: old.owns_container,
            is_alone: old.is_alone,
            ..node(old.name.clone(), entry.clone(), stat)
        }
    }
}

fn node(path: String, entry: Entry, stat: &Stat) -> Node {
    Node {
        version: stat.version.to_string(),
        session: stat.ephemeral_owner,
        ..Node::new(path, entry, stat.czxid, stat.mzxid)
    }
}

fn unexpected() -> Error {
    Error::UnexpectedError("the response doesn't match the request".to_owned())
}
