//! Which of the machine's accounts a node without logins serves: its own, root, and the members of
//! its group.
//!
//! The kernel names only the uid at a connection's other end. That account's groups must be looked
//! up, which can block for as long as a directory server is away. So lookups run elsewhere, one for
//! each account at a time, and connections wait for them only until a deadline. The node's own
//! account and root never wait.

use crate::ids::MonoMs;
use alloc::collections::BTreeMap;
use alloc::string::String;

/// Most accounts that are remembered. One user can have thousands of subordinate uids.
pub const ACCOUNTS_MAX: usize = 1_024;
/// For so long a member is served without another lookup, so that a storm of connections costs few.
const MEMBER_FRESH_MS: u64 = 1_000;
/// For so long an answer may stand in for a lookup that is late.
const ANSWER_USABLE_MS: u64 = 60_000;
/// How long a lookup may take if an answer can stand in. It is below a health check's timeout.
const REPEATED_LOOKUP_MS: u64 = 250;
/// How long a lookup may take otherwise. It is below the time that a connection has to log in.
const FIRST_LOOKUP_MS: u64 = 5_000;
const ROOT_UID: u32 = 0;

/// What the system's database says of an account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// Its number.
    pub uid: u32,
    /// Its name, if it has one.
    pub name: Option<String>,
    /// The name of the node's group, or else its number.
    pub node_group: String,
    /// Whether it is in that group.
    pub is_member: bool,
}

/// Why a connection is not served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccountRefusal {
    /// The account is not in the node's group.
    NoMember(Account),
    /// The account has no uid in the node's user namespace.
    Unmapped,
    /// No process of this network namespace holds the other end.
    NoOwner,
    /// The kernel or the database has not answered. A new connection may be served.
    Unanswered,
}

/// What becomes of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It has full access.
    Served,
    /// It gets only what needs no login.
    Refused(AccountRefusal),
    /// Its account is being looked up. Ask again with the same values.
    Pending {
        /// The account.
        uid: u32,
        /// When the connection was first judged.
        since: MonoMs,
    },
}

#[derive(Debug, Default)]
struct Entry {
    /// The latest answer, and when it came.
    answer: Option<(Result<Account, AccountRefusal>, MonoMs)>,
    /// When the lookup that is under way was asked for.
    asked_at: Option<MonoMs>,
}

/// The accounts that have connected, and what is known of them.
#[derive(Debug)]
pub struct Accounts {
    own_uid: u32,
    unmapped_uid: Option<u32>,
    entries: BTreeMap<u32, Entry>,
}

impl Accounts {
    /// In a user namespace, the kernel reports every account that has no uid there as
    /// `unmapped_uid`. Returns `None` if the node's own account looks like those.
    pub fn new(own_uid: u32, unmapped_uid: Option<u32>) -> Option<Self> {
        (unmapped_uid != Some(own_uid)).then(|| Self {
            own_uid,
            unmapped_uid,
            entries: BTreeMap::new(),
        })
    }

    /// Judges a connection of this account that came at `since`. If it calls `look_up`, the result
    /// must be passed to [`Self::record`].
    pub fn judge(
        &mut self,
        uid: u32,
        since: MonoMs,
        now: MonoMs,
        look_up: impl FnOnce(),
    ) -> Verdict {
        if self.unmapped_uid == Some(uid) {
            return Verdict::Refused(AccountRefusal::Unmapped);
        }
        if uid == self.own_uid || uid == ROOT_UID {
            return Verdict::Served;
        }
        if !self.make_room_for(uid) {
            return Verdict::Refused(AccountRefusal::Unanswered);
        }

        // A refusal counts only for the connections that have waited for it, so that an account is
        // served as soon as it has joined the group.
        let entry = self.entries.entry(uid).or_default();
        if let Some(verdict) = entry.verdict_within(since, MEMBER_FRESH_MS)
            && (verdict == Verdict::Served || entry.answered_at() >= Some(since))
        {
            return verdict;
        }

        let asked_at = *entry.asked_at.get_or_insert_with(|| {
            look_up();
            now
        });
        let waited_ms = now.since(asked_at);
        match entry.verdict_within(now, ANSWER_USABLE_MS) {
            Some(verdict) if waited_ms >= REPEATED_LOOKUP_MS => verdict,
            None if waited_ms >= FIRST_LOOKUP_MS => Verdict::Refused(AccountRefusal::Unanswered),
            _ => Verdict::Pending { uid, since },
        }
    }

    /// Takes the result of a lookup, which is `None` if it has failed.
    pub fn record(&mut self, uid: u32, account: Option<Account>, now: MonoMs) {
        if let Some(entry) = self.entries.get_mut(&uid) {
            entry.answer = Some((account.ok_or(AccountRefusal::Unanswered), now));
            entry.asked_at = None;
        }
    }

    /// Forgets the oldest answer if the table is full. Accounts that are being looked up stay,
    /// which bounds the lookups too.
    fn make_room_for(&mut self, uid: u32) -> bool {
        if self.entries.len() < ACCOUNTS_MAX || self.entries.contains_key(&uid) {
            return true;
        }

        let entries = self.entries.iter();
        let settled = entries.filter(|(_, entry)| entry.asked_at.is_none());
        let Some((&oldest, _)) = settled.min_by_key(|(_, entry)| entry.answered_at()) else {
            return false;
        };
        self.entries.remove(&oldest);
        true
    }
}

impl Entry {
    fn answered_at(&self) -> Option<MonoMs> {
        self.answer.as_ref().map(|(_, at)| *at)
    }

    /// What the latest answer means, unless it came `age_ms` or longer before `moment`.
    fn verdict_within(&self, moment: MonoMs, age_ms: u64) -> Option<Verdict> {
        let (answer, answered_at) = self.answer.as_ref()?;
        (moment.since(*answered_at) < age_ms).then(|| match answer {
            Ok(account) if account.is_member => Verdict::Served,
            Ok(account) => Verdict::Refused(AccountRefusal::NoMember(account.clone())),
            Err(refusal) => Verdict::Refused(refusal.clone()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: u32 = 7_420;
    const ANN: u32 = 1_000;
    const UNANSWERED: Verdict = Verdict::Refused(AccountRefusal::Unanswered);

    fn ann(is_member: bool) -> Account {
        Account {
            uid: ANN,
            name: Some("ann".into()),
            node_group: "narad".into(),
            is_member,
        }
    }

    /// The verdict on a connection that comes now, and whether it has caused a lookup.
    fn connect(accounts: &mut Accounts, uid: u32, now_ms: u64) -> (Verdict, bool) {
        let mut is_looked_up = false;
        let now = MonoMs(now_ms);
        let verdict = accounts.judge(uid, now, now, || is_looked_up = true);
        (verdict, is_looked_up)
    }

    fn pending(since_ms: u64) -> Verdict {
        Verdict::Pending {
            uid: ANN,
            since: MonoMs(since_ms),
        }
    }

    /// Accounts that have looked Ann up at the time 0.
    fn knowing(account: Account) -> Accounts {
        let mut accounts = Accounts::new(OWN, None).unwrap();
        connect(&mut accounts, ANN, 0);
        accounts.record(ANN, Some(account), MonoMs(0));
        accounts
    }

    #[test]
    fn the_uid_of_unmapped_accounts_is_never_served() {
        assert!(Accounts::new(ANN, Some(ANN)).is_none());

        let mut accounts = Accounts::new(OWN, Some(ANN)).unwrap();
        let unmapped = Verdict::Refused(AccountRefusal::Unmapped);
        assert_eq!(connect(&mut accounts, ANN, 0), (unmapped, false));
    }

    #[test]
    fn a_member_is_looked_up_once_a_second() {
        let mut accounts = knowing(ann(true));
        assert_eq!(connect(&mut accounts, ANN, 999), (Verdict::Served, false));
        assert_eq!(connect(&mut accounts, ANN, 1_000), (pending(1_000), true));
        assert_eq!(connect(&mut accounts, ANN, 1_001), (pending(1_001), false));
    }

    #[test]
    fn a_refusal_counts_only_for_those_who_have_waited_for_it() {
        let mut accounts = knowing(ann(false));
        let waited = accounts.judge(ANN, MonoMs(0), MonoMs(1), || panic!("it is known"));
        let refusal = AccountRefusal::NoMember(ann(false));
        assert_eq!(waited, Verdict::Refused(refusal));
        assert_eq!(connect(&mut accounts, ANN, 1), (pending(1), true));
    }

    #[test]
    fn an_answer_stands_in_for_a_lookup_that_hangs_but_not_for_ever() {
        let mut accounts = knowing(ann(true));
        assert_eq!(connect(&mut accounts, ANN, 2_000), (pending(2_000), true));
        assert_eq!(connect(&mut accounts, ANN, 2_250), (Verdict::Served, false));
        assert_eq!(connect(&mut accounts, ANN, 60_000), (UNANSWERED, false));
    }

    #[test]
    fn lookups_that_hang_are_bounded_and_hold_up_neither_the_node_nor_root() {
        let mut accounts = Accounts::new(OWN, None).unwrap();
        let lookups = (10_000..20_000).filter(|uid| connect(&mut accounts, *uid, 0).1);
        assert_eq!(lookups.count(), ACCOUNTS_MAX);
        assert_eq!(connect(&mut accounts, ANN, 0), (UNANSWERED, false));
        for uid in [OWN, ROOT_UID] {
            assert_eq!(connect(&mut accounts, uid, 0), (Verdict::Served, false));
        }

        accounts.record(10_000, None, MonoMs(1));
        assert_eq!(connect(&mut accounts, ANN, 2), (pending(2), true));
    }
}
