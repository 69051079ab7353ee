//! Provides a lower bound for the file store's cost, by making only the system calls that the file
//! format requires.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use harness::folder::Folder;
use tokio::task::spawn_blocking;

/// A dummy record of about the same size as a real record with one holder.
const RECORD: [u8; 220] = [b'x'; 220];

pub(super) struct Floor {
    folder: Folder,
    saves_results: bool,
}

impl Floor {
    pub(super) fn new(saves_results: bool) -> Floor {
        let folder = Folder::on_disk();
        for number in 0..=u8::MAX {
            fs::create_dir_all(folder.root().join(format!("{number:02x}"))).unwrap();
        }
        Floor {
            folder,
            saves_results,
        }
    }

    /// Acquires and releases locks on OS threads for `time`, and returns the number of calls. Plain
    /// locks use up to two threads, one per core. Calls that save results use up to 32, because
    /// distlock allows that many concurrent disk syncs.
    pub(super) fn load(&self, tasks: usize, time: Duration) -> f64 {
        let (begin, threads) = (Instant::now(), if self.saves_results { 32 } else { 2 });
        let calls = || {
            let mut calls = 0.0;
            while begin.elapsed() < time {
                self.release(&self.acquire());
                calls += 1.0;
            }
            calls
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..tasks.min(threads))
                .map(|_| scope.spawn(calls))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().unwrap())
                .sum()
        })
    }

    /// Acquires and releases one lock with `spawn_blocking`, as async code would have to. These are
    /// two separate tasks, because real code would run the locked function between them.
    pub(super) async fn call_async(self: Arc<Self>) {
        let floor = self.clone();
        let record = spawn_blocking(move || floor.acquire()).await.unwrap();
        spawn_blocking(move || self.release(&record)).await.unwrap();
    }

    /// Like [`call_async`](Self::call_async), but uses a plain `flock` instead of distlock's file
    /// format. The file is deleted afterwards, because every call has a new key.
    pub(super) async fn flock_async(&self) {
        let path = self.new_path();
        let acquire = move || {
            let file = File::create(&path).unwrap();
            file.lock().unwrap();
            (path, file)
        };
        let (path, file) = spawn_blocking(acquire).await.unwrap();

        let release = move || {
            fs::remove_file(path).unwrap();
            drop(file);
        };
        spawn_blocking(release).await.unwrap();
    }

    fn new_path(&self) -> PathBuf {
        let subfolder = self.folder.root().join(format!("{:02x}", fastrand::u8(..)));
        subfolder.join(format!("{:064x}", fastrand::u128(..)))
    }

    fn acquire(&self) -> PathBuf {
        let record = self.new_path();
        let (first, _) = write(record.parent().unwrap());
        fs::hard_link(&first, &record).unwrap();
        fs::remove_file(first).unwrap();
        record
    }

    fn release(&self, record: &Path) {
        let subfolder = record.parent().unwrap();
        let result = self.saves_results.then(|| {
            let (path, file) = write(subfolder);
            file.sync_all().unwrap();
            path
        });
        let mut locked = File::open(record).unwrap();
        locked.read_exact(&mut [0; RECORD.len()]).unwrap();
        locked.lock().unwrap();
        locked.metadata().unwrap();
        record.symlink_metadata().unwrap();
        if let Some(result) = result {
            fs::rename(result, record).unwrap();
            drop(locked);
            File::open(subfolder).unwrap().sync_all().unwrap();
        } else {
            fs::remove_file(record).unwrap();
        }
    }
}

fn write(subfolder: &Path) -> (PathBuf, File) {
    let path = subfolder.join(format!("{:032x}.new", fastrand::u128(..)));
    let mut file = File::create_new(&path).unwrap();
    file.write_all(&RECORD).unwrap();
    (path, file)
}
