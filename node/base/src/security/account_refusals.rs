//! What a refused account is told.

use narad_core::access::accounts::{Account, AccountRefusal};
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use std::ops::RangeInclusive;

/// The remedies that suit every account.
const OTHER_WAYS: &str =
    "give the node logins (certs_dir), or let every account in with insecure = true";
/// The uids that systemd lends to units with `DynamicUser=`. `usermod` does not know them.
const DYNAMIC_UIDS: RangeInclusive<u32> = 61_184..=65_519;

/// The error for a call of this connection. It names the account and the remedy.
pub(crate) fn refusal_error(refusal: &AccountRefusal) -> WireFault {
    let (who, remedy) = match refusal {
        AccountRefusal::NoMember(account) => (describe(account), remedy_for(account)),
        AccountRefusal::Unmapped => (
            "an account from outside its user namespace".into(),
            "connect as the user who has started the container".into(),
        ),
        AccountRefusal::NoOwner => (
            "a connection whose other end is closed, or is in another network namespace".into(),
            "connect directly, and wait for the answer".into(),
        ),
        AccountRefusal::Unanswered => {
            let message = "this node could not look up the caller's account and its groups";
            return WireFault::new(ErrorCode::Unavailable, message)
                .hint("connect again; if it lasts, try `id ACCOUNT` on the node's machine");
        }
    };

    let message =
        format!("a node without logins serves only its own account, root and its group, not {who}");
    WireFault::new(ErrorCode::Refused, message)
        .hint(format!("{remedy}; or {OTHER_WAYS}"))
        .detail(Subcode::OtherAccount)
}

fn describe(account: &Account) -> String {
    let uid = account.uid;
    match &account.name {
        Some(name) => format!("the account {name} (uid {uid})"),
        None => format!("the account with uid {uid}"),
    }
}

fn remedy_for(account: &Account) -> String {
    let group = &account.node_group;
    match &account.name {
        // Root's group would open much more than the node.
        _ if group == "root" => {
            "run the node under an account of its own, and add this one to its group".into()
        }
        Some(name) if !DYNAMIC_UIDS.contains(&account.uid) => {
            format!("run: sudo usermod -aG {group} {name}")
        }
        _ => format!(
            "run the program under a lasting account that the node can look up: sudo useradd \
             --system --groups {group} NAME"
        ),
    }
}
