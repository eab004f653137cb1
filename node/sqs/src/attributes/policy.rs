//! The attributes that are JSON: the two redrive policies, and the IAM policy.
//!
//! Invariants: an IAM policy decides nothing, so one that would forbid something is refused.

use crate::attributes::{Draft, POLICY, bad_value};
use crate::error::{Error, Kind, Result};
use crate::limits::POLICY_MAX_BYTES;
use crate::names::{self, FIFO_SUFFIX, Site};
use crate::text::{is_message_text, is_name, shown, whole_number};
use narad_core::ids::TopicName;
use serde_json::{Value, json};

/// Queues that a `RedriveAllowPolicy` may name.
const SOURCES_MAX: usize = 10;

/// `None` for the empty text, which removes a policy.
fn object(text: &str) -> std::result::Result<Option<Value>, String> {
    if text.len() > POLICY_MAX_BYTES || !is_message_text(text) {
        return Err(format!(
            "a policy is text of at most {POLICY_MAX_BYTES} bytes"
        ));
    }
    match serde_json::from_str(text) {
        _ if text.is_empty() => Ok(None),
        Ok(object @ Value::Object(_)) => Ok(Some(object)),
        Ok(_) => Err("it must be a JSON object".into()),
        Err(why) => Err(format!("it must be a JSON object, and is no JSON: {why}")),
    }
}

fn has_only(policy: &Value, names @ [first, second]: [&str; 2]) -> std::result::Result<(), String> {
    let mut given = policy.as_object().into_iter().flatten();
    match given.find(|(name, _)| !names.contains(&name.as_str())) {
        Some((name, _)) => Err(format!(
            "its fields are {first} and {second}, not {:?}",
            shown(name)
        )),
        None => Ok(()),
    }
}

/// The dead-letter topic and the deliveries of a `RedrivePolicy`. A queue that names itself keeps
/// its messages.
pub(crate) fn redrive(source: &TopicName, text: &str) -> Result<Option<(TopicName, u32)>> {
    let invalid = |why: &str| Error::invalid("RedrivePolicy", text, why);
    let Some(policy) = object(text).map_err(|why| invalid(&why))? else {
        return Ok(None);
    };
    has_only(&policy, ["deadLetterTargetArn", "maxReceiveCount"]).map_err(|why| invalid(&why))?;
    let count = match &policy["maxReceiveCount"] {
        Value::Null => return Err(invalid("it lacks a maxReceiveCount")),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let count = whole_number(&count, &(1..=1_000))
        .map_err(|why| invalid(&format!("its maxReceiveCount is wrong: {why}")))?;
    let arn = policy["deadLetterTargetArn"].as_str();
    let arn = arn.ok_or_else(|| invalid("it lacks a deadLetterTargetArn as text"))?;
    let target = names::in_arn("RedrivePolicy", arn)?;
    if target.ends_with(FIFO_SUFFIX) != source.as_str().ends_with(FIFO_SUFFIX) {
        return Err(invalid(
            "a FIFO queue needs a FIFO queue for its dead letters, and a standard queue a standard one",
        ));
    }
    Ok((target != source.as_str()).then(|| (TopicName(target.into()), count)))
}

/// The queues that a `RedriveAllowPolicy` allows; `None` for all.
pub(crate) fn allowed_sources(text: &str) -> Result<Option<Vec<String>>> {
    let invalid = |why: &str| Error::invalid("RedriveAllowPolicy", text, why);
    let Some(policy) = object(text).map_err(|why| invalid(&why))? else {
        return Ok(None);
    };

    let arns = policy["sourceQueueArns"]
        .as_array()
        .map_or(&[][..], Vec::as_slice);
    let queue_name = |arn: &Value| {
        Ok(names::in_arn("RedriveAllowPolicy", arn.as_str().unwrap_or_default())?.into())
    };

    has_only(&policy, ["redrivePermission", "sourceQueueArns"]).map_err(|why| invalid(&why))?;
    match (policy["redrivePermission"].as_str(), arns.len()) {
        (Some("allowAll"), 0) => Ok(None),
        (Some("denyAll"), 0) | (Some("byQueue"), 1..=SOURCES_MAX) => {
            arns.iter().map(queue_name).collect::<Result<_>>().map(Some)
        }
        (Some("allowAll" | "denyAll"), _) => Err(invalid("only byQueue takes sourceQueueArns")),
        (Some("byQueue"), _) => Err(invalid("byQueue needs a list of 1 to 10 sourceQueueArns")),
        _ => Err(invalid(
            "its redrivePermission must be allowAll, denyAll or byQueue",
        )),
    }
}

fn statements(policy: &Value) -> Vec<Value> {
    match &policy["Statement"] {
        Value::Array(all) => all.clone(),
        Value::Null => Vec::new(),
        single => vec![single.clone()],
    }
}

/// Refuses an IAM policy that does more than allow.
pub(crate) fn check(text: &str) -> Result<()> {
    let policy = object(text)
        .map_err(|why| bad_value(POLICY, why))?
        .unwrap_or_default();
    match statements(&policy)
        .iter()
        .all(|statement| statement["Effect"] == "Allow")
    {
        true => Ok(()),
        false => Err(bad_value(
            POLICY,
            "Narad would not enforce a statement whose Effect is not Allow; restrict users with narad user revoke",
        )),
    }
}

/// A list of one is written as that one.
fn one_or_all(mut all: Vec<String>) -> Value {
    if all.len() == 1 {
        all.remove(0).into()
    } else {
        all.into()
    }
}

impl Draft {
    fn policy(&self) -> Option<Value> {
        object(self.queue.texts.get(POLICY)?).ok()?
    }

    fn set_statements(&mut self, mut policy: Value, statements: Vec<Value>) -> Result<()> {
        let is_empty = statements.is_empty();
        policy["Statement"] = statements.into();
        let text = if is_empty {
            String::new()
        } else {
            policy.to_string()
        };
        if text.len() > POLICY_MAX_BYTES {
            return Err(Kind::OverLimit.says(format!(
                "A policy has at most {POLICY_MAX_BYTES} bytes; remove a permission first."
            )));
        }
        self.keep(POLICY, &text);
        Ok(())
    }

    /// Adds a statement to the policy.
    ///
    /// # Errors
    /// When a parameter is malformed, or the label is taken.
    pub fn add_permission(
        &mut self,
        label: &str,
        accounts: &[&str],
        actions: &[&str],
        site: &Site<'_>,
    ) -> Result<()> {
        let arn = site.arn(self.name.as_str());
        let policy = self.policy();
        let policy = policy.unwrap_or_else(
            || json!({ "Version": "2008-10-17", "Id": format!("{arn}/SQSDefaultPolicy") }),
        );
        let mut all_statements = statements(&policy);

        let is_action = |name: &str| {
            name == "*"
                || crate::request::Action::ALL
                    .iter()
                    .any(|known| known.name() == name)
        };
        if accounts.is_empty() {
            return Err(Error::missing("AWSAccountIds"));
        } else if actions.is_empty() {
            return Err(Error::missing("Actions"));
        } else if !is_name(label)
            || all_statements
                .iter()
                .any(|statement| statement["Sid"] == label)
        {
            return Err(Error::invalid(
                "Label",
                label,
                "it must be new, and have 1 to 80 letters, digits, hyphens and underscores",
            ));
        } else if let Some(account) = accounts.iter().find(|account| !names::is_account(account)) {
            return Err(Error::invalid(
                "AWSAccountIds",
                account,
                "an account has 12 digits",
            ));
        } else if let Some(action) = actions.iter().find(|action| !is_action(action)) {
            return Err(Error::invalid("Actions", action, "SQS has no such action"));
        }

        let principals = accounts
            .iter()
            .map(|account| format!("arn:aws:iam::{account}:root"));
        all_statements.push(json!({
            "Sid": label,
            "Effect": "Allow",
            "Principal": { "AWS": one_or_all(principals.collect()) },
            "Action": one_or_all(actions.iter().map(|action| format!("SQS:{action}")).collect()),
            "Resource": arn,
        }));
        self.set_statements(policy, all_statements)
    }

    /// Removes a statement from the policy.
    ///
    /// # Errors
    /// When none has this label.
    pub fn remove_permission(&mut self, label: &str) -> Result<()> {
        let policy = self.policy().unwrap_or_default();
        let (gone, kept): (Vec<_>, _) = statements(&policy)
            .into_iter()
            .partition(|statement| statement["Sid"] == label);
        if gone.is_empty() {
            return Err(Error::invalid(
                "Label",
                label,
                "the queue's policy has no such statement",
            ));
        }
        self.set_statements(policy, kept)
    }
}
