//! Keeps the machine's other accounts out of a node without logins.
//!
//! Loopback is open to every account, so the node asks the kernel who owns the other end of each
//! new connection. [`Accounts`] decides. A thread looks up groups for it, since that can block.

mod sockets;

use super::account_refusals::refusal_error;
use crate::clock::mono_ms;
use crate::config::Config;
use crate::metrics::AccessMetrics;
use futures::FutureExt;
use narad_core::access::accounts::{ACCOUNTS_MAX, Account, AccountRefusal, Accounts, Verdict};
use narad_core::backoff::Doubling;
use narad_core::ids::MonoMs;
use nix::sys::socket::{SockaddrStorage, getpeername};
use nix::unistd::{Group, Uid, User, getegid, geteuid, getgrouplist};
use sockets::SocketTable;
use std::collections::BTreeSet;
use std::ffi::CString;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::Duration;

/// The pauses of a connection that waits for a lookup. One in local files ends within the first.
const LOOKUP_PAUSES: Doubling = Doubling::from_ms(1, 100);
/// What `/proc/self/uid_map` holds outside of user namespaces.
const FULL_UID_MAP: [&str; 3] = ["0", "0", "4294967295"];
/// The default of the sysctl `kernel.overflowuid`.
const USUAL_OVERFLOW_UID: u32 = 65_534;

/// Why a node without logins cannot start, or should not be restarted yet.
#[derive(Debug, thiserror::Error)]
pub enum AccountsError {
    #[error(
        "a node without logins serves only its own account, root and its group, but the kernel \
         does not tell it who connects ({0}). It needs the kernel's module tcp_diag, and netlink \
         sockets: AF_NETLINK in a unit's RestrictAddressFamilies=, and this release's seccomp.json \
         in a container. Or give the node logins (--certs-dir), or let every account in: narad \
         serve --insecure"
    )]
    KernelCannotSay(#[from] io::Error),
    #[error(
        "a node without logins serves only its own account, root and its group, but in this user \
         namespace all outside accounts have the node's uid. Run it under another uid, give it \
         logins (--certs-dir), or let every account in: narad serve --insecure"
    )]
    OwnUidIsUnmapped,
    /// One refusal for each account, with its remedy.
    #[error("these settings would refuse accounts that are connected now: {}", .0.join(". And "))]
    Connected(Vec<String>),
}

/// Judges the connections of one node, on whichever thread accepts them.
pub struct AccountGuard {
    sockets: Mutex<SocketTable>,
    accounts: Arc<Mutex<Accounts>>,
    lookups: mpsc::SyncSender<u32>,
}

/// An [`AccountGuard`] that has no thread yet, because a node must block its signals first.
pub struct CheckedKernel {
    sockets: SocketTable,
    accounts: Accounts,
}

impl CheckedKernel {
    /// Checks that the kernel tells accounts apart. Returns `None` if this node does not need that.
    pub fn for_node(config: &Config) -> Result<Option<Self>, AccountsError> {
        if !config.security.is_private {
            return Ok(None);
        }

        let mut sockets = SocketTable::open()?;
        // An address that is missing is no fault of the kernel, and a start reports it earlier.
        if let Ok(listener) = TcpListener::bind((config.listen.ip(), 0)) {
            sockets.check_finds(listener.local_addr()?)?;
        }

        let accounts = Accounts::new(geteuid().as_raw(), unmapped_uid());
        let accounts = accounts.ok_or(AccountsError::OwnUidIsUnmapped)?;
        Ok(Some(Self { sockets, accounts }))
    }

    /// Fails if an account that this node would refuse is connected to one of its addresses, where
    /// an earlier release or other settings may still serve it.
    pub fn check_connected(mut self, config: &Config) -> Result<(), AccountsError> {
        let mut uids = BTreeSet::new();
        for server in [config.listen, config.bulk].into_iter().chain(config.http) {
            uids.extend(self.sockets.client_owners(server)?);
        }

        let now = mono_ms();
        let mut refusals = Vec::new();
        for uid in uids {
            let mut verdict = self.accounts.judge(uid, now, now, || {});
            if matches!(verdict, Verdict::Pending { .. }) {
                self.accounts.record(uid, look_up(uid), now);
                verdict = self.accounts.judge(uid, now, now, || {});
            }
            if let Verdict::Refused(refusal) = verdict {
                let fault = refusal_error(&refusal);
                refusals.push(format!("{}; {}", fault.message, fault.hint));
            }
        }

        if refusals.is_empty() {
            return Ok(());
        }
        Err(AccountsError::Connected(refusals))
    }

    /// Starts the thread that looks up groups. It ends with the guard.
    pub fn start_guard(self) -> io::Result<Arc<AccountGuard>> {
        let accounts = Arc::new(Mutex::new(self.accounts));
        let (lookups, asked) = mpsc::sync_channel(ACCOUNTS_MAX);

        let shared = accounts.clone();
        let answer_all = move || {
            for uid in asked {
                let account = look_up(uid);
                lock(&shared).record(uid, account, mono_ms());
            }
        };
        std::thread::Builder::new()
            .name("accounts".into())
            .spawn(answer_all)?;

        Ok(Arc::new(AccountGuard {
            sockets: Mutex::new(self.sockets),
            accounts,
            lookups,
        }))
    }
}

impl AccountGuard {
    /// Judges a connection that has just been accepted from `client`, without waiting.
    pub(crate) fn judge(&self, socket: RawFd, client: SocketAddr, server: SocketAddr) -> Verdict {
        let owner = lock(&self.sockets).client_owner(client, server);

        // After a reset, the same addresses may belong to another account's connection, while this
        // socket still holds what the first one has sent.
        let is_connected = getpeername::<SockaddrStorage>(socket).is_ok();
        match owner {
            Ok(Some(uid)) if is_connected => self.judge_account(uid, mono_ms()),
            Ok(_) => Verdict::Refused(AccountRefusal::NoOwner),
            Err(error) => {
                tracing::debug!(%error, "the kernel has not said who connects");
                Verdict::Refused(AccountRefusal::Unanswered)
            }
        }
    }

    fn judge_account(&self, uid: u32, since: MonoMs) -> Verdict {
        lock(&self.accounts).judge(uid, since, mono_ms(), || {
            let sent = self.lookups.try_send(uid);
            sent.expect("the channel has room for every account");
        })
    }

    /// Waits until a verdict is final. `pause` waits for the given time.
    pub(crate) async fn settle(
        &self,
        mut verdict: Verdict,
        pause: impl AsyncFn(Duration),
    ) -> Option<AccountRefusal> {
        let mut looks = 0;
        loop {
            let (uid, since) = match verdict {
                Verdict::Served => return None,
                Verdict::Refused(refusal) => return Some(refusal),
                Verdict::Pending { uid, since } => (uid, since),
            };

            looks += 1;
            pause(LOOKUP_PAUSES.wait(looks)).await;
            verdict = self.judge_account(uid, since);
        }
    }

    /// Whether a connection to the bulk port is served. It blocks while its account is looked up.
    /// That port has no words for a refusal, so only the audit log tells why.
    pub fn admits_to_bulk_port(&self, stream: &TcpStream, metrics: &AccessMetrics) -> bool {
        let (Ok(client), Ok(server)) = (stream.peer_addr(), stream.local_addr()) else {
            return false;
        };

        let verdict = self.judge(stream.as_raw_fd(), client, server);
        let settling = self.settle(verdict, async |time| std::thread::sleep(time));
        let settled = settling.now_or_never();
        let Some(refusal) = settled.expect("its pauses block") else {
            return true;
        };

        let details = serde_json::json!({ "port": "bulk" });
        super::audit::log_other_account(metrics, client, details, &refusal);
        false
    }
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().expect("a panic ends the process")
}

/// Asks the system's database, which may be a directory server. Returns `None` if that fails.
fn look_up(uid: u32) -> Option<Account> {
    let node_gid = getegid();
    let user = User::from_uid(Uid::from_raw(uid)).ok()?;
    let groups = match &user {
        Some(user) => getgrouplist(&CString::new(user.name.as_str()).ok()?, user.gid).ok()?,
        None => Vec::new(),
    };

    let node_group = Group::from_gid(node_gid).ok().flatten();
    Some(Account {
        uid,
        name: user.map(|user| user.name),
        node_group: node_group.map_or_else(|| node_gid.to_string(), |group| group.name),
        is_member: groups.contains(&node_gid),
    })
}

/// The uid that the kernel reports for all accounts outside this process's user namespace, if there
/// are any.
fn unmapped_uid() -> Option<u32> {
    // A kernel without user namespaces lacks the file.
    let map = std::fs::read_to_string("/proc/self/uid_map").ok()?;
    if map.split_whitespace().eq(FULL_UID_MAP) {
        return None;
    }

    let setting = std::fs::read_to_string("/proc/sys/kernel/overflowuid").unwrap_or_default();
    Some(setting.trim().parse().unwrap_or(USUAL_OVERFLOW_UID))
}
