//! The identity of a connection's peer, and the authorisation of its calls.

use crate::config::AccessControlMode;
use crate::context::NodeContext;
use crate::security::{account_refusals, audit};
use narad_core::access::accounts::AccountRefusal;
use narad_core::access::{AccessDenial, Operation, Principal};
use narad_core::ids::TopicName;
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use narad_wire::tls::TlsMode;
use std::net::SocketAddr;
use std::sync::Arc;

#[derive(Clone, Debug)]
pub struct Caller {
    pub from: SocketAddr,
    pub encrypted: bool,
    pub who: Principal,
    /// Why a node without logins does not serve the account at the other end. Such a caller gets
    /// only what needs no login.
    pub account_refusal: Option<Arc<AccountRefusal>>,
}

pub fn denial_error(
    subcode: Subcode,
    message: impl Into<String>,
    hint: impl Into<String>,
) -> WireFault {
    WireFault::new(ErrorCode::Refused, message)
        .hint(hint)
        .detail(subcode)
}

impl Caller {
    /// The caller of work that a node does later in a user's name, or else in its own.
    pub fn acting_for(ctx: &NodeContext, user: Option<&str>) -> Self {
        let who = match user {
            None => Principal::Node(ctx.id.clone()),
            Some(name) => {
                let state = ctx.applied_metadata();
                Principal::User {
                    name: name.into(),
                    secret: state.access.users.get(name).map(|user| user.secret_changed),
                }
            }
        };

        Self {
            from: SocketAddr::from((std::net::Ipv4Addr::LOCALHOST, 0)),
            encrypted: true,
            who,
            account_refusal: None,
        }
    }

    fn account_refusal_for(&self, operation: Operation) -> Option<&AccountRefusal> {
        let refusal = self.account_refusal.as_deref();
        refusal.filter(|_| operation != Operation::Greet)
    }

    fn enforces(&self, ctx: &NodeContext, operation: Operation) -> bool {
        // Peers that use TLS have certificates, so their calls can be checked strictly.
        ctx.config.security.access == AccessControlMode::Required
            || operation.always_requires_authorization()
            || (operation == Operation::Peer && self.encrypted)
    }

    pub(crate) fn lacks_required_tls(&self, ctx: &NodeContext) -> bool {
        !self.encrypted && ctx.config.security.tls == TlsMode::Required
    }

    /// Whether the caller needs no further authentication. A deleted user's certificate does not
    /// authenticate.
    pub(crate) fn is_authenticated(&self, ctx: &NodeContext) -> bool {
        !self.lacks_required_tls(ctx) && !self.is_denied(ctx, Operation::Locate, "")
    }

    /// Whether the caller's account or the metadata applied here refuses a call. Nothing is counted
    /// or logged.
    pub fn is_denied(&self, ctx: &NodeContext, operation: Operation, name: &str) -> bool {
        if self.account_refusal_for(operation).is_some() {
            return true;
        }

        self.enforces(ctx, operation)
            && ctx
                .applied_metadata()
                .authorize(&self.who, operation, name)
                .is_err()
    }

    /// Whether a call passes without a refusal or an audit line.
    pub fn is_granted(&self, ctx: &NodeContext, operation: Operation, name: &str) -> bool {
        let unchecked =
            ctx.config.security.access == AccessControlMode::Off && !self.enforces(ctx, operation);
        !self.lacks_required_tls(ctx)
            && self.account_refusal_for(operation).is_none()
            && (unchecked
                || ctx
                    .applied_metadata()
                    .authorize(&self.who, operation, name)
                    .is_ok())
    }

    /// Authorises a call against the local metadata. `name` is its topic or user.
    pub fn authorize(
        &self,
        ctx: &NodeContext,
        operation: Operation,
        name: &str,
    ) -> Result<(), WireFault> {
        if self.is_granted(ctx, operation, name) {
            return Ok(());
        }

        if let Some(refusal) = self.account_refusal_for(operation) {
            let details = serde_json::json!({ "operation": operation });
            audit::log_other_account(&ctx.metrics.access, self.from, details, refusal);
            return Err(account_refusals::refusal_error(refusal));
        }

        let is_enforced = self.lacks_required_tls(ctx) || self.enforces(ctx, operation);
        let decision = ctx.applied_metadata().authorize(&self.who, operation, name);
        // The caller may have been granted access since the first check.
        if decision.is_ok() && !self.lacks_required_tls(ctx) {
            return Ok(());
        }

        // Show the supplied name only if it is a real one: a user name may be a password in the
        // wrong field.
        let is_real_name = match operation {
            Operation::ManageUsers | Operation::Account => {
                ctx.applied_metadata().access.users.contains_key(name)
            }
            _ => TopicName::parse(name).is_ok(),
        };
        let name = if name.is_empty() || is_real_name {
            name
        } else {
            "?"
        };

        // Missing TLS is reported before any other denial.
        let denial = decision.err().filter(|_| !self.lacks_required_tls(ctx));
        let (reason, message, hint) = match denial {
            None => (
                Subcode::TlsRequired,
                "this node requires TLS".into(),
                "use the cluster's ca.crt: narad --certs-dir DIR, or https".into(),
            ),
            Some(denial) => self.describe_denial(ctx, denial, name),
        };

        ctx.metrics
            .access
            .denied
            .get_or_create(&[("reason", reason.as_str())])
            .inc();
        let details = serde_json::json!({ "operation": operation, "name": name });
        audit::log_event_unless_flooded(
            if is_enforced { "denied" } else { "would_deny" },
            &self.who,
            self.from,
            details,
            reason.as_str(),
        );

        if is_enforced {
            Err(denial_error(reason, message, hint))
        } else {
            Ok(())
        }
    }

    /// The metric's reason, the message and the hint for a denial.
    fn describe_denial(
        &self,
        ctx: &NodeContext,
        denial: AccessDenial,
        name: &str,
    ) -> (Subcode, String, String) {
        let who = &self.who;
        match denial {
            AccessDenial::NoLogin => (
                Subcode::NoLogin,
                "no certificate and no login".into(),
                "name a user or a token; on a node's machine, narad --as-node ID".into(),
            ),
            AccessDenial::LoginEnded => (
                Subcode::LoginEnded,
                match who.user() {
                    Some(user) if ctx.applied_metadata().access.users.contains_key(user) => {
                        format!("{who} has a new password or token")
                    }
                    Some(_) => format!("{who} does not exist"),
                    None => format!("{who} was removed from the cluster"),
                },
                "log in again, or ask an administrator".into(),
            ),
            AccessDenial::NoNode => (
                Subcode::MissingGrant,
                format!("{who} is no node"),
                "use the node's own certificate".into(),
            ),
            AccessDenial::Missing(mut grant) => {
                if grant.pattern != "*" {
                    grant.pattern = name.into();
                }
                let user = who.user().unwrap_or_default();
                (
                    Subcode::MissingGrant,
                    format!("user {user} lacks the grant {grant}"),
                    format!("an administrator can run: narad user grant {user} '{grant}'"),
                )
            }
        }
    }
}
