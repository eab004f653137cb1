//! Group commit for directories: changes of names that wait together share a trip to the blocking
//! thread, and one sync of each directory.
//!
//! Invariants: a change is answered by syncs that began after it. A change that fails, or whose
//! directory cannot be synced, fails no change elsewhere. A change that was queued is made and
//! synced even if its caller has gone. Each caller waits for its change, which bounds the queue.

use futures::channel::oneshot;
use narad_hooks::cold;
use narad_hooks::wakers;
use nix::errno::Errno;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// Makes a change and names the directories to sync, in order. Returns what answers its caller.
type Change = Box<dyn FnOnce(&mut Vec<PathBuf>) -> Answer + Send>;
type Answer = Box<dyn FnOnce(io::Result<()>) + Send>;

thread_local! {
    /// The waiting changes of the executor with this id, while it has a task for them.
    static WAITING: RefCell<BTreeMap<usize, Vec<Change>>> = RefCell::default();
}

/// Runs `change` on the blocking thread, and then syncs the directories that it has named.
///
/// # Errors
/// That of the change, or of a sync.
pub async fn change_names<T: Send + 'static>(
    change: impl FnOnce(&mut Vec<PathBuf>) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (answer, answered) = oneshot::channel();
    let change: Change = Box::new(|dirs| {
        let changed = change(dirs);
        Box::new(|synced| {
            let _ = answer.send(synced.and(changed));
        })
    });
    let executor = glommio::executor().id();
    let has_task = WAITING.with_borrow(|all| all.contains_key(&executor));
    WAITING.with_borrow_mut(|all| all.entry(executor).or_default().push(change));
    if !has_task {
        cold::spawn(run(executor)).detach();
    }
    answered.await.unwrap_or(Err(Errno::EINTR.into()))
}

async fn run(executor: usize) {
    loop {
        // The other changes of this turn join first.
        glommio::executor().yield_now().await;
        let group = WAITING.with_borrow_mut(|all| all.insert(executor, Vec::new()));
        let Some(group) = group.filter(|group| !group.is_empty()) else {
            WAITING.with_borrow_mut(|all| all.remove(&executor));
            return;
        };
        let committed = wakers::blocking(|| commit(group, |dir| File::open(dir)?.sync_all()));
        for (answer, synced) in committed.await {
            answer(synced);
        }
    }
}

/// Makes a group of changes, and then syncs each directory that they name once. Returns each
/// change's answer with the result of its syncs.
fn commit(
    group: Vec<Change>,
    mut sync: impl FnMut(&Path) -> io::Result<()>,
) -> Vec<(Answer, io::Result<()>)> {
    let apply = |change: Change| {
        let mut dirs = Vec::new();
        (change(&mut dirs), dirs, Ok(()))
    };
    let mut applied_changes: Vec<_> = group.into_iter().map(apply).collect();

    // A rename's new name must be durable before its old one goes, so the changes with most
    // directories sync first.
    applied_changes.sort_by_key(|(_, dirs, _)| std::cmp::Reverse(dirs.len()));
    let mut sync_results = BTreeMap::new();
    for (_, dirs, result) in &mut applied_changes {
        *result = dirs.drain(..).try_for_each(|dir| {
            *sync_results.entry(dir).or_insert_with_key(|dir| {
                sync(dir).map_err(|error| Errno::try_from(error).unwrap_or(Errno::EIO))
            })
        });
    }

    applied_changes
        .into_iter()
        .map(|(answer, _, result)| (answer, result.map_err(Into::into)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn each_directory_is_synced_once_after_all_changes_and_fails_only_its_own() {
        let (log, logged) = channel();
        let change = |named: &'static str| -> Change {
            let log = log.clone();
            Box::new(move |dirs| {
                dirs.extend(named.split(' ').map(PathBuf::from));
                log.send("change".to_owned()).unwrap();
                Box::new(move |synced| assert_eq!(synced.is_err(), named == "bad"))
            })
        };

        let answers = commit(
            ["old", "bad", "new old", "new old"].map(change).into(),
            |dir| {
                log.send(dir.display().to_string()).unwrap();
                if dir == "bad" {
                    Err(Errno::EIO.into())
                } else {
                    Ok(())
                }
            },
        );

        let steps: Vec<_> = logged.try_iter().collect();
        assert_eq!(steps.join(" "), "change change change change new old bad");
        answers
            .into_iter()
            .for_each(|(answer, synced)| answer(synced));
    }
}
