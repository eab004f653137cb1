//! The table of operations: what each needs, and which RPC methods and HTTP routes lead to it.
//!
//! A test compares it with the schema and the route table, and calls every entry with and without
//! the grant.

use super::Action::{self, Consume, Create, Produce, Read};

/// The permission that an operation requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredPermission {
    /// No login is required.
    Nothing,
    /// Any authenticated caller is allowed.
    Login,
    /// The caller needs this grant, or the `admin` grant, on the topic.
    Grant(Action),
    /// The caller must be the topic's creator and still have the `create` grant on it, or have
    /// `admin` on it.
    Creator,
    /// The caller must be the user that the request is about, or have the `admin` grant on all
    /// topics.
    SameUser,
    /// The caller needs the `admin` grant on all topics (`*`).
    Admin,
    /// The caller must authenticate with a cluster node's certificate.
    Node,
}

macro_rules! operations {
    ($($(#[$doc:meta])* $name:ident: $need:expr, [$($way:literal),* $(,)?];)*) => {
        /// A class of API requests that require the same permission.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Operation { $($(#[$doc])* $name,)* }

        impl Operation {
            /// Every RPC method and HTTP route with its operation.
            pub const WAYS: &[(&str, Self)] = &[$($(($way, Self::$name),)*)*];

            /// The permission that this operation requires.
            pub const fn need(self) -> RequiredPermission {
                match self { $(Self::$name => $need,)* }
            }
        }
    };
}

operations! {
    /// Requests that need no login: health probes, metrics, static files and the login itself.
    Greet: RequiredPermission::Nothing, [
        "info", "login", "GET /healthz", "GET /readyz", "GET /metrics", "GET /v1/openapi.json",
        "GET /", "GET /page.js", "GET /page.css",
        "GET /address.js", "GET /cards.js", "GET /figures.js", "GET /jobs.js", "GET /moves.js",
        "GET /orders.js", "GET /overview.js", "GET /parts.js", "GET /redrive.js",
        "GET /schedules.js", "GET /tail.js", "GET /text.js", "GET /topic.js",
    ];
    /// Reads topics, members, moves and plans; never records.
    Look: RequiredPermission::Login, [
        "listTopics", "describeTopic", "members", "moves", "plan", "planEvenOut",
        "listSchedules", "GET /v1/topics/{topic}/schedules",
        "GET /v1/topics", "GET /v1/topics/{topic}", "GET /v1/topics/{topic}/age", "GET /v1/topics/{topic}/children",
        "GET /v1/cluster/members", "GET /v1/cluster/moves", "GET /v1/cluster/plan", "GET /v1/cluster/pause", "GET /v1/cluster/throttle",
        "GET /v1/cluster/members/{id}/decommission", "GET /v1/cluster/members/{id}/forget",
        "GET /v1/cluster/members/{id}/can-stop",
    ];
    /// Looks up the nodes that records should be sent to.
    Locate: RequiredPermission::Login, ["locate", "farewell", "GET /v1/topics/{topic}/owners"];
    /// Stores records.
    Produce: RequiredPermission::Grant(Produce), ["produce", "produceFull", "POST /v1/topics/{topic}/produce", "POST /v1/topics/{topic}/records"];
    /// Ends a job by its dedup id. Unlike [`Self::Produce`], it is refused to removed nodes.
    Cancel: RequiredPermission::Grant(Produce), ["cancel", "POST /v1/topics/{topic}/cancel"];
    /// Reads records without leases, and sees who holds them.
    Read: RequiredPermission::Grant(Read), [
        "replay", "GET /v1/topics/{topic}/records",
        "listConsumers", "listJobs", "GET /v1/topics/{topic}/consumers", "GET /v1/topics/{topic}/jobs",
        "findJobs", "listKeys", "GET /v1/topics/{topic}/keys",
    ];
    /// Leases records and settles them. A redrive also needs [`Self::Produce`] for each record that
    /// it moves.
    Consume: RequiredPermission::Grant(Consume), [
        "consume", "ack", "nack", "extend", "postpone", "reject",
        "GET /v1/topics/{topic}/consume", "POST /v1/topics/{topic}/ack",
        "POST /v1/topics/{topic}/leases", "POST /v1/topics/{topic}/acks", "POST /v1/topics/{topic}/unread",
        "POST /v1/topics/{topic}/nack", "POST /v1/topics/{topic}/nacks", "POST /v1/topics/{topic}/extend", "POST /v1/topics/{topic}/extends",
        "POST /v1/topics/{topic}/postpone", "POST /v1/topics/{topic}/postpones", "POST /v1/topics/{topic}/reject", "POST /v1/topics/{topic}/rejects",
        "POST /v1/topics/{topic}/redrive", "GET /v1/topics/{topic}/redrive", "DELETE /v1/topics/{topic}/redrive",
        "redriveJob", "POST /v1/topics/{topic}/redrive-one",
    ];
    /// Creates a topic.
    CreateTopic: RequiredPermission::Grant(Create), ["createTopic", "createChild", "POST /v1/topics"];
    /// Alters, pauses, purges or deletes a topic, or settles others' records. Attaching needs this
    /// on both topics, and [`Self::Consume`] on the parent. Setting a schedule also needs
    /// [`Self::Produce`].
    ChangeTopic: RequiredPermission::Creator, [
        "alterTopic", "deleteTopic", "PATCH /v1/topics/{topic}", "DELETE /v1/topics/{topic}",
        "trimTopic", "growTopic", "alterAndGrowTopic", "attachChild", "detachChild", "previewRemoval",
        "POST /v1/topics/{topic}/children", "DELETE /v1/topics/{topic}/children/{child}",
        "purgeTopic", "purgeTopicAndIds", "pauseTopic", "settleJob",
        "purgeKey", "POST /v1/topics/{topic}/purge-key",
        "POST /v1/topics/{topic}/purge", "POST /v1/topics/{topic}/pause", "DELETE /v1/topics/{topic}/pause",
        "POST /v1/topics/{topic}/give-back", "POST /v1/topics/{topic}/dead-letter", "POST /v1/topics/{topic}/discard",
        "setSchedule", "deleteSchedule", "pauseSchedule", "PUT /v1/topics/{topic}/schedules/{name}", "DELETE /v1/topics/{topic}/schedules/{name}",
        "POST /v1/topics/{topic}/schedules/{name}/pause", "DELETE /v1/topics/{topic}/schedules/{name}/pause",
    ];
    /// Runs an operator's command on the cluster. A dry run counts as [`Self::Look`].
    Order: RequiredPermission::Admin, [
        "moveTo", "cancelMove", "decommission", "decommissionNodes", "throttle", "pauseRebalance", "forget", "confirmClock",
        "backup", "report", "finalizeUpgrade", "POST /v1/cluster/finalize-upgrade",
        "POST /v1/cluster/members/{id}/decommission", "DELETE /v1/cluster/members/{id}/decommission",
        "POST /v1/cluster/members/{id}/forget", "POST /v1/cluster/pause", "DELETE /v1/cluster/pause",
        "PUT /v1/cluster/throttle",
    ];
    /// Lists, adds and deletes users, and changes their grants.
    ManageUsers: RequiredPermission::Admin, [
        "listUsers", "addUser", "changeGrants", "deleteUser", "setQuota", "PUT /v1/users/{username}/quota",
        "GET /v1/users", "POST /v1/users", "PUT /v1/users/{username}/grants", "DELETE /v1/users/{username}",
    ];
    /// Reads a user, or replaces a user's password or token.
    Account: RequiredPermission::SameUser, ["setSecret", "setAccessKey", "GET /v1/users/{username}", "PUT /v1/users/{username}/password"];
    /// Obtains the internal RPC interface that nodes use to call each other.
    Peer: RequiredPermission::Node, ["peer"];
}

impl Operation {
    /// The operation of a method or route.
    ///
    /// # Panics
    /// When the table lacks it. In a constant, that is an error at compile time.
    pub const fn for_method_or_route(way: &str) -> Self {
        let mut at = 0;
        while !Self::WAYS[at].0.eq_ignore_ascii_case(way) {
            at += 1;
        }
        Self::WAYS[at].1
    }

    /// Whether the permission is checked even while access control is off. Otherwise anybody could
    /// add an administrator to an open cluster.
    pub const fn always_requires_authorization(self) -> bool {
        matches!(self, Self::ManageUsers | Self::Account)
    }

    /// Whether a removed node needs this operation to learn of its removal and hand over its
    /// records.
    pub(super) const fn is_allowed_for_removed_node(self) -> bool {
        matches!(self, Self::Peer | Self::Locate | Self::Produce)
    }
}
