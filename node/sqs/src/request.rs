//! A request's action and parameters.

use crate::error::{Error, Kind, Result};
use crate::names;
use crate::params::Params;
use crate::text::shown;
use crate::tree::{self, Field, Value};

/// What `X-Amz-Target` begins with.
pub const TARGET_PREFIX: &str = "AmazonSQS.";
/// Parameters of every call, and those of signatures in a query.
const COMMON: [&str; 5] = ["Action", "Version", "Timestamp", "Expires", "X-Amz-"];

macro_rules! actions {
    ($($name:ident),* $(,)?) => {
        /// What a caller can ask for.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "they are the names of AWS")]
        pub enum Action { $($name,)* }

        impl Action {
            /// All of them.
            pub const ALL: [Self; 23] = [$(Self::$name,)*];

            /// Its name in requests.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }
        }
    };
}

actions! {
    SendMessage, ReceiveMessage, DeleteMessage, ChangeMessageVisibility,
    SendMessageBatch, DeleteMessageBatch, ChangeMessageVisibilityBatch,
    CreateQueue, GetQueueUrl, ListQueues, DeleteQueue, PurgeQueue, GetQueueAttributes, SetQueueAttributes,
    TagQueue, UntagQueue, ListQueueTags, AddPermission, RemovePermission,
    ListDeadLetterSourceQueues, StartMessageMoveTask, ListMessageMoveTasks, CancelMessageMoveTask,
}

/// How a request and its answer are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// JSON both ways, and the action in `X-Amz-Target`.
    Json,
    /// A form, answered with XML.
    Query,
}

/// A request that has been read.
#[derive(Debug)]
pub struct Request<'a> {
    /// What it asks for.
    pub action: Action,
    protocol: Protocol,
    fields: Vec<Field<'a>>,
    /// The queue that its path names.
    addressed: Option<&'a str>,
}

impl<'a> Request<'a> {
    /// Reads a request. It is of the JSON protocol if it has a `target`.
    ///
    /// # Errors
    /// When it is malformed, or its action is unknown.
    pub fn read(
        target: Option<&str>,
        path: &'a str,
        query: &'a str,
        body: &'a [u8],
    ) -> Result<Self> {
        let (protocol, fields) = match target {
            Some(_) => (Protocol::Json, tree::from_json(body)?),
            None => (Protocol::Query, tree::from_forms([query.as_bytes(), body])?),
        };

        let params = Params {
            fields: &fields,
            is_form: true,
        };
        let name = match target {
            Some(target) => target.strip_prefix(TARGET_PREFIX).unwrap_or(target),
            None => params.text("Action")?.ok_or_else(|| {
                Kind::MissingAction
                    .says("A call to SQS needs the parameter Action, or the header X-Amz-Target.")
            })?,
        };

        let addressed = names::in_path(path);
        // A form that is sent to a queue's URL cannot create or list queues.
        let is_at_wrong_path = |action: &Action| {
            protocol == Protocol::Query
                && addressed.is_some()
                && matches!(action, Action::CreateQueue | Action::ListQueues)
        };
        let known_action = Action::ALL
            .into_iter()
            .find(|action| action.name() == name && !is_at_wrong_path(action));
        let action = known_action.ok_or_else(|| {
            Kind::InvalidAction.says(format!(
                "The action {} is not valid for this endpoint.",
                shown(name)
            ))
        })?;

        Ok(Self {
            action,
            protocol,
            fields,
            addressed,
        })
    }

    /// Its parameters.
    pub fn params(&self) -> Params<'_> {
        Params {
            fields: &self.fields,
            is_form: self.protocol == Protocol::Query,
        }
    }

    /// The name of its queue. The parameter counts before the path.
    ///
    /// # Errors
    /// When it names none, or one that cannot exist.
    pub fn queue(&self) -> Result<&str> {
        let given = self
            .params()
            .text("QueueUrl")?
            .filter(|url| !url.is_empty());
        names::in_url(
            given
                .or(self.addressed)
                .ok_or_else(|| Error::missing("QueueUrl"))?,
        )
    }

    /// Calls `note` with the name of each parameter that nobody has asked for so far.
    pub fn for_each_unread(&self, note: &mut impl FnMut(&str)) {
        let own = self.fields.iter();
        own.filter(|field| !COMMON.iter().any(|common| field.name.starts_with(common)))
            .for_each(|field| note_unread(field, note));
    }
}

fn note_unread(field: &Field<'_>, note: &mut impl FnMut(&str)) {
    fn inside(value: &Value<'_>, note: &mut impl FnMut(&str)) {
        match value {
            Value::Fields(fields) => fields.iter().for_each(|field| note_unread(field, note)),
            Value::List(items) => items.iter().for_each(|item| inside(item, note)),
            Value::Null | Value::Text(_) => {}
        }
    }
    match &field.value {
        value if field.is_read.get() => inside(value, note),
        Value::List(items) if items.is_empty() => {}
        _ => note(&field.name),
    }
}
