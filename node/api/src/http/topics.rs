//! The topic routes, with the Go Narad's field names beside ours.

use super::bodies::{EmptyResponse, Json, NoQuery};
use super::call::HttpCall;
use super::reply::{HandlerResult, Problem};
use crate::api::topics::ListDetail;
use narad_core::ids::{PartitionIndex, TopicId};
use narad_core::meta::{Setting, TopicSettings};
use narad_text::json::input_error::merge_alias_fields;
use narad_text::names::parse_topic_name;
use narad_wire::convert::{settings_from_view, settings_to_view};
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use narad_wire::view::{Attach, Retention, Settings, TopicView, TouchView};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Serialize, JsonSchema)]
pub(super) struct Topic {
    #[serde(flatten)]
    view: TopicView,
    retention_ms: u64,
    visibility_timeout_ms: u64,
    max_in_flight_per_partition: u32,
    max_acked_ahead_per_partition: u32,
    /// Creation time in seconds since 1970; 0 unless the topic was created over HTTP or by a user.
    created_at: u64,
    /// The user who created the topic.
    owner: String,
    /// The topic's role in fan-out: `standalone`, `parent` or `child`.
    role: &'static str,
    /// Settings that have no effect on this topic, or less than they promise, and partitions that
    /// share a node with their copy; a sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) warnings: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attach_epoch: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fanout_delay_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_stats: Option<Vec<PartitionStats>>,
    /// The number of partitions. Under `/go` it replaces `partitions`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    partition_count: Option<usize>,
}

#[derive(Serialize, JsonSchema)]
struct PartitionStats {
    index: u32,
    segments: u64,
    oldest_offset: u64,
    next_offset: u64,
    high_watermark: u64,
    size_bytes: u64,
    /// Time of the oldest record in seconds since 1970. It takes a read, so it is reported under
    /// `/go` only.
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest_segment_at: Option<u64>,
    owner_node: String,
}

impl Topic {
    pub(super) fn from_topic_view(call: &HttpCall<'_>, view: impl Into<TopicView>) -> Self {
        let view = view.into();
        let state = call.connection.ctx.applied_metadata();
        let creation = state
            .topic_creation_info(&view.name)
            .cloned()
            .unwrap_or_default();
        let attachment = state
            .topics
            .get(&TopicId(view.id))
            .and_then(|topic| state.attached_parent(topic));

        Self {
            retention_ms: view.settings.retention_ms,
            visibility_timeout_ms: view.settings.visibility_ms,
            max_in_flight_per_partition: view.settings.max_leases,
            max_acked_ahead_per_partition: view.settings.max_acked_ahead,
            created_at: creation.at_ms / 1_000,
            owner: creation.user,
            role: match (view.attached, view.children.is_empty()) {
                (true, _) => "child",
                (_, false) => "parent",
                _ => "standalone",
            },
            warnings: view.warnings(),
            attach_epoch: attachment.map(|(_, child)| child.epoch.0.to_string()),
            fanout_delay_ms: Some(view.delay_ms).filter(|ms| *ms > 0),
            partition_stats: None,
            partition_count: call.go.then(|| {
                state
                    .topics
                    .get(&TopicId(view.id))
                    .map_or(view.partitions.len(), |topic| topic.partitions.len())
            }),
            view,
        }
    }
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Paging {
    /// Most topics per page; default: all.
    limit: Option<std::num::NonZeroUsize>,
    /// `next_page_token` of the page before.
    #[schemars(transform = super::query::may_be_empty)]
    page_token: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Topics {
    topics: Vec<Topic>,
    /// The token for the next page; empty on the last page.
    next_page_token: String,
}

pub(super) async fn list(
    call: &HttpCall<'_>,
    paging: Paging,
    (): (),
) -> HandlerResult<Json<Topics>> {
    let detail = if call.go {
        ListDetail::Settings
    } else {
        ListDetail::Statistics
    };
    let from = TopicId(paging.page_token.unwrap_or(0));
    let limit = paging.limit.map_or(usize::MAX, usize::from);

    let (topics, next) = call
        .caller_api_session()
        .await?
        .page_of_topics(detail, from, limit)
        .await?;
    Ok(Json(Topics {
        next_page_token: next.map(|next| next.to_string()).unwrap_or_default(),
        topics: topics
            .into_iter()
            .map(|view| Topic::from_topic_view(call, view))
            .collect(),
    }))
}

/// The topic that the path names, with its statistics.
pub(super) async fn describe_topic_in_url(call: &HttpCall<'_>) -> HandlerResult<TopicView> {
    let name = call.args[0];
    let api = call.caller_api_session().await?;
    let described = api.describe_topic(name, Retention::default()).await;
    described.map_err(|fault| describe_problem(name, fault))
}

fn describe_problem(name: &str, fault: WireFault) -> Problem {
    let hint = "see /v1/topics";
    match fault.code {
        ErrorCode::Invalid => Problem::bad_request("this is not a topic name", hint),
        ErrorCode::UnknownTopic => Problem::new(
            404,
            "unknownTopic",
            format!("there is no topic {name}"),
            hint,
        ),
        _ => fault.into(),
    }
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Which {
    /// Only this partition in `partition_stats`.
    partition: Option<u32>,
}

pub(super) async fn describe(
    call: &HttpCall<'_>,
    query: Which,
    (): (),
) -> HandlerResult<Json<Topic>> {
    let (view, oldest_times) = if call.go {
        let name = call.args[0];
        let api = call.caller_api_session().await?;
        let described = api.describe_topic_with_oldest_times(name).await;
        described.map_err(|fault| describe_problem(name, fault))?
    } else {
        (describe_topic_in_url(call).await?, Default::default())
    };

    if let Some(index) = query
        .partition
        .filter(|index| *index as usize >= view.partitions.len())
    {
        return Err(narad_base::faults::unknown_partition(
            &view.name,
            PartitionIndex(index),
            view.partitions.len(),
        )
        .into());
    }

    // Older Go Narad clients would mistake the zeros for an empty partition.
    let mut selected = view
        .partitions
        .iter()
        .filter(|partition| query.partition.is_none_or(|index| index == partition.index));
    if call.go
        && !call.is_from_go_3_client()
        && let Some(unknown) = selected.find(|partition| !partition.known)
    {
        let message = narad_text::names::explain_missing_partition_stats(&view.name, unknown);
        return Err(WireFault::new(ErrorCode::Unavailable, message).into());
    }

    let stats = view
        .partitions
        .iter()
        .filter(|partition| query.partition.is_none_or(|index| index == partition.index))
        .map(|partition| PartitionStats {
            index: partition.index,
            segments: partition.segments,
            oldest_offset: partition.start,
            next_offset: partition.hwm,
            high_watermark: partition.hwm,
            size_bytes: partition.bytes,
            oldest_segment_at: oldest_times
                .get(&partition.index)
                .map(|time| time.0 / 1_000),
            owner_node: partition.owner.clone(),
        });

    Ok(Json(Topic {
        partition_stats: Some(stats.collect()),
        ..Topic::from_topic_view(call, view)
    }))
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Age {
    /// Time since the oldest ready or blocked record became due; null if none is due at an owner
    /// that answers.
    oldest_waiting_ms: Option<u64>,
    /// The number of partitions missing from the age, since their owner does not answer, cannot
    /// serve them or has not read their oldest record yet.
    unknown_partitions: usize,
}

pub(super) async fn age(call: &HttpCall<'_>, _: NoQuery, (): ()) -> HandlerResult<Json<Age>> {
    let topic = describe_topic_in_url(call).await?;
    let backlogged = topic
        .partitions
        .iter()
        .filter(|partition| partition.ready() + partition.backlog.blocked > 0);

    // An owner that has not read its oldest record yet reports an age of 0.
    let (with_age, without_age): (Vec<_>, Vec<_>) =
        backlogged.partition(|partition| partition.backlog.oldest_ready_ms > 0);
    let without_age = without_age
        .iter()
        .filter(|partition| partition.ready() > 0 && partition.failure.is_empty());
    let unknown = topic
        .partitions
        .iter()
        .filter(|partition| !partition.known || !partition.failure.is_empty());

    Ok(Json(Age {
        unknown_partitions: unknown.count() + without_age.count(),
        oldest_waiting_ms: with_age
            .iter()
            .map(|partition| partition.backlog.oldest_ready_ms)
            .max(),
    }))
}

macro_rules! wanted {
    ($($(#[$doc:meta])* $variant:ident $field:ident: $stored:ty = $default:expr, $sent:ty, $unit:ident;)*) => {
        /// A topic's settings. 0 or empty stands for the default.
        #[derive(Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields)]
        pub(super) struct TopicRequest {
            /// The topic's name. Required at creation, and only there.
            name: Option<String>,
            /// At creation only: the parent topic whose records are copied to this one.
            parent: Option<String>,
            /// With `parent`: how long to delay the copies of the parent's records.
            fanout_delay_ms: Option<u64>,
            /// The partition count, which can only grow. Default: 1 with `max_rate`, else 3 or the
            /// parent's.
            partitions: Option<u32>,
            $($field: Option<$sent>,)*
            /// The same as `visibility_ms`.
            visibility_timeout_ms: Option<u64>,
            /// The same as `max_leases`.
            max_in_flight_per_partition: Option<u32>,
            /// The same as `max_acked_ahead`.
            max_acked_ahead_per_partition: Option<u32>,
            /// Refused: records are not checked against a JSON Schema.
            schema: Option<serde_json::Value>,
            /// The topic's owner, who is always the user that creates it.
            owner: Option<String>,
        }

        impl TopicRequest {
            fn named(&mut self) -> (Settings, Vec<Setting>) {
                let named = [$(self.$field.is_some().then_some(Setting::$variant)),*];
                let mut view = Settings::default();
                $(view.$field = self.$field.take().unwrap_or_default();)*
                (view, named.into_iter().flatten().collect())
            }
        }
    };
}
narad_core::topic_settings!(wanted);

impl TopicRequest {
    /// The settings of the request, and which of them it names.
    fn settings(&mut self) -> HandlerResult<(TopicSettings, Vec<Setting>)> {
        if self.schema.is_some() {
            return Err(Problem::new(
                400,
                "unsupported",
                "records are not checked against a JSON Schema",
                "leave the schema out, and validate in the producer",
            ));
        }

        self.visibility_ms = merge_alias_fields([
            ("visibility_ms", self.visibility_ms),
            ("visibility_timeout_ms", self.visibility_timeout_ms),
        ])?;
        self.max_leases = merge_alias_fields([
            ("max_leases", self.max_leases),
            (
                "max_in_flight_per_partition",
                self.max_in_flight_per_partition,
            ),
        ])?;
        self.max_acked_ahead = merge_alias_fields([
            ("max_acked_ahead", self.max_acked_ahead),
            (
                "max_acked_ahead_per_partition",
                self.max_acked_ahead_per_partition,
            ),
        ])?;

        if (self.replace_waiting, self.ordered) == (Some(true), Some(false)) {
            return Err(Problem::bad_request(
                "a topic with replace_waiting is always ordered",
                "leave ordered out",
            ));
        }

        let (mut view, named) = self.named();
        view.retry_backoff = narad_text::units::normalize_backoff_text(&view.retry_backoff)
            .map_err(|why| {
                Problem::bad_request(format!("retry_backoff: {why}"), "correct it and try again")
            })?;
        Ok((
            settings_from_view(&view).map_err(WireFault::malformed)?,
            named,
        ))
    }
}

pub(super) async fn create(
    call: &HttpCall<'_>,
    _: NoQuery,
    Json(mut request): Json<TopicRequest>,
) -> HandlerResult<Json<Topic, 201>> {
    let api = call.caller_api_session().await?;
    let (settings, _) = request.settings()?;
    let name = parse_topic_name(&request.name.unwrap_or_default())?;
    let partitions = request.partitions.filter(|count| *count > 0);

    let owner = request.owner.filter(|owner| !owner.is_empty());
    if owner.is_some() && owner.as_deref() != api.caller.who.user() && !call.has_go_ways {
        return Err(Problem::bad_request(
            "owner can only be the user who creates the topic",
            "leave it out, and grant that user admin on the topic",
        ));
    }

    let parent = request.parent.filter(|parent| !parent.is_empty());
    let delay_ms = request.fanout_delay_ms.unwrap_or(0);
    let view = match (parent, delay_ms) {
        (Some(parent), _) => {
            let attach = Attach {
                parent,
                delay_ms,
                from_start: false,
            };
            // 0 asks for the default, which is usually as many as the parent has.
            let partitions = partitions.unwrap_or(0);
            api.create_child_topic(name, partitions, settings, &attach)
                .await?
                .topic
        }
        (None, 0) => {
            let partitions = partitions.unwrap_or(settings_to_view(&settings).default_partitions());
            api.create_topic(name, partitions, None, settings).await?
        }
        (None, _) => {
            return Err(Problem::bad_request(
                "a delay needs a parent",
                "name the topic that feeds this one",
            ));
        }
    };

    if api.caller.who.user().is_none() {
        // This only records `created_at`, so the topic counts as made even if it fails.
        let _ = api.record_topic_creation(TopicId(view.id)).await;
    }
    Ok(Json(Topic::from_topic_view(call, view)))
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct AlterQuery {
    /// Sets a lower retention or `feed_only` even if that loses unfinished jobs.
    #[serde(default)]
    accept_loss: bool,
}

pub(super) async fn alter(
    call: &HttpCall<'_>,
    query: AlterQuery,
    Json(mut request): Json<TopicRequest>,
) -> HandlerResult<Json<Topic>> {
    let api = call.caller_api_session().await?;
    let (settings, change) = request.settings()?;

    if request.name.is_some() || request.parent.is_some() || request.fanout_delay_ms.is_some() {
        return Err(Problem::bad_request(
            "name, parent and delay cannot be changed here",
            "see /v1/topics/PARENT/children",
        ));
    }
    if request.owner.is_some_and(|owner| !owner.is_empty()) {
        return Err(Problem::bad_request(
            "owner cannot be changed",
            "grant the user admin on the topic",
        ));
    }

    // The stored jobs would not be in the partitions to which these settings bind their keys.
    if (settings.dedup_until_done || settings.key_max_leases.is_some())
        && let Some(partitions @ 1..) = request.partitions
        && api
            .get_up_to_date_topic(call.args[0])
            .await?
            .partitions
            .len()
            != partitions as usize
    {
        return Err(Problem::bad_request(
            "a topic with dedup_until_done or key_max_leases cannot grow",
            "add the partitions first, in a request of its own",
        ));
    }

    let partitions = request.partitions.filter(|count| *count > 0);
    if change.is_empty() && partitions.is_none() {
        return Err(Problem::unparsable_request("the body", "nothing to change"));
    }

    let view = api
        .alter_topic(
            call.args[0],
            settings,
            change,
            partitions,
            query.accept_loss,
        )
        .await
        .map_err(|fault| match fault.subcode() {
            Some(Subcode::WouldDelete) => Problem::new(
                409,
                "wouldDelete",
                fault.message,
                "nothing was changed; ?accept_loss=true does it",
            ),
            _ => fault.into(),
        })?;
    Ok(Json(Topic::from_topic_view(call, view)))
}

/// Proxies allow some 4 KiB for all headers of a response.
const TOUCHES_MAX_BYTES: usize = 2 << 10;

/// A 204 response whose `Narad-Touches` header lists the topics that a delete or detach affected.
pub(super) struct AffectedTopicsResponse(Vec<TouchView>);

impl AffectedTopicsResponse {
    /// Takes the affected topics from the preview of a delete or detach. A failed preview counts as
    /// empty, unless the error is a refusal that the change itself would also get.
    pub(super) fn from_removal_preview(
        preview: Result<Vec<TouchView>, WireFault>,
    ) -> Result<Self, WireFault> {
        match preview {
            Err(fault) if fault.code == ErrorCode::Refused => Err(fault),
            preview => Ok(Self(preview.unwrap_or_default())),
        }
    }
}

impl super::bodies::ResponseBody for AffectedTopicsResponse {
    fn into_reply(self) -> super::reply::Reply {
        let mut reply = super::reply::empty_response(204);
        let mut items = Vec::new();
        let mut bytes = 0;
        for lag in &self.0 {
            let topic = &lag.topic;
            let relation = &lag.relation;
            let records = lag.records;
            let exact = u8::from(lag.exact);
            let item = format!("\"{topic}\";relation={relation};records={records};exact=?{exact}");
            bytes += item.len() + 2;
            if bytes > TOUCHES_MAX_BYTES {
                items.push(format!("more;topics={}", self.0.len() - items.len()));
                break;
            }
            items.push(item);
        }
        if let (false, Ok(value)) = (items.is_empty(), items.join(", ").parse()) {
            reply.headers_mut().insert("narad-touches", value);
        }
        reply
    }

    fn responses(schemas: &mut schemars::SchemaGenerator) -> Vec<(u16, serde_json::Value)> {
        EmptyResponse::<204>::responses(schemas)
    }
}

pub(super) async fn delete(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<AffectedTopicsResponse> {
    let api = call.caller_api_session().await?;
    let name = call.args[0];
    let touched =
        AffectedTopicsResponse::from_removal_preview(api.preview_delete_topic(name).await)?;
    api.delete_topic(name).await?;
    Ok(touched)
}

/// What a client needs to keep its records away from a sick owner.
#[derive(Serialize, JsonSchema)]
pub(super) struct Owners {
    /// The node that answers.
    node: String,
    /// The owner of each partition.
    owners: Vec<String>,
    /// The nodes that this one routes around, because they are suspects or dead.
    avoided: Vec<String>,
    ordered: bool,
    dedup_window_ms: u64,
    dedup_until_done: bool,
}

pub(super) async fn owners(call: &HttpCall<'_>, _: NoQuery, (): ()) -> HandlerResult<Json<Owners>> {
    let api = call.caller_api_session().await?;
    let location = api.locate_partition_owners(call.args[0]).await?;
    let partitions = location.topic.partitions.iter();
    let settings = &location.topic.settings;

    Ok(Json(Owners {
        node: api.ctx().id.0.clone(),
        owners: partitions
            .map(|partition| partition.owner.clone())
            .collect(),
        avoided: api.avoided_nodes(&location),
        ordered: settings.ordered,
        dedup_window_ms: settings.dedup_window_ms,
        dedup_until_done: settings.dedup_until_done,
    }))
}
