//! Acks, nacks and extensions, of one lease or of many.

use super::batches::{Outcome, Outcomes, answer};
use super::bodies::{Batch, Empty};
use super::call::Call;
use super::options::quoted;
use super::records::lease_millis;
use super::reply::{Answer, Problem};
use crate::consumers::owners::Settled;
use crate::messages::{LeaseRef, Settle};
use crate::metrics::Call as Counted;
use narad_core::ids::{Nonce, Offset, PartitionIndex};
use narad_wire::error::{ErrorCode, WireFault};
use schemars::JsonSchema;
use serde::Deserialize;

#[derive(Deserialize, JsonSchema)]
pub(super) struct Handle {
    receipt_handle: String,
}

impl Handle {
    fn lease(&self) -> Answer<LeaseRef> {
        let parse = || {
            let (partition, rest) = self.receipt_handle.split_once(':')?;
            let (offset, nonce) = rest.split_once(':')?;
            Some(LeaseRef {
                partition: PartitionIndex(partition.parse().ok()?),
                offset: Offset(offset.parse().ok()?),
                nonce: Nonce(nonce.parse().ok()?),
            })
        };
        parse().ok_or_else(|| {
            let message = format!(
                "a malformed receipt_handle: {}",
                quoted(&self.receipt_handle)
            );
            Problem::invalid(message, "send it as it was delivered")
        })
    }
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Nack {
    /// How long until the record is delivered again, as in `30s`; default: the topic's retry backoff, or at once.
    delay: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Extend {
    /// How long the lease lasts from now on, as in `5m`; default: the topic's.
    visibility: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Ack {
    /// Absent, empty or `false`: ack. `true` or `1`: extend, with `visibility`. `0`: nack, with `delay`.
    #[serde(default)]
    extend: String,
    #[serde(flatten)]
    longer: Extend,
    #[serde(flatten)]
    later: Nack,
}

/// The parameters of a route that settles leases.
pub(super) trait Verdict {
    /// An extension by 0 ms stands for the topic's visibility.
    fn how(&self) -> Answer<Settle>;

    /// Whether a delay is given, be it 0.
    fn names_delay(&self) -> bool {
        false
    }
}

impl Verdict for Nack {
    fn how(&self) -> Answer<Settle> {
        let delay_ms = lease_millis("delay", self.delay.as_deref())?.into();
        Ok(Settle::Nack { delay_ms })
    }

    fn names_delay(&self) -> bool {
        self.delay.as_ref().is_some_and(|text| !text.is_empty())
    }
}

impl Extend {
    fn extension(&self) -> Answer<Settle> {
        let visibility_ms = lease_millis("visibility", self.visibility.as_deref())?.into();
        Ok(Settle::Extend { visibility_ms })
    }
}

impl Verdict for Extend {
    /// Other queues give a record back for 0. `ack?extend=true` is promised to take it for the topic's visibility.
    fn how(&self) -> Answer<Settle> {
        let is_given = self
            .visibility
            .as_ref()
            .is_some_and(|text| !text.is_empty());
        match self.extension()? {
            Settle::Extend { visibility_ms: 0 } if is_given => Err(Problem::invalid(
                "a lease cannot be extended by a visibility of 0",
                "nack gives the record back; without visibility, the topic's counts",
            )),
            how => Ok(how),
        }
    }
}

impl Verdict for Ack {
    fn how(&self) -> Answer<Settle> {
        let hint = "extend is false to ack, true or 1 to extend, 0 to give back; visibility goes with extend=true, delay with extend=0";
        let how = match (self.extend.as_str(), crate::typed::boolean(&self.extend)) {
            ("0", _) => self.later.how()?,
            ("", _) | (_, Some(false)) => Settle::Ack,
            (_, Some(true)) => self.longer.extension()?,
            (other, None) => {
                let message = format!("extend={} is neither true, false nor 0", quoted(other));
                return Err(Problem::invalid(message, hint));
            }
        };
        if self.longer.visibility.is_some() && !matches!(how, Settle::Extend { .. }) {
            return Err(Problem::invalid("visibility needs extend=true", hint));
        }
        if self.later.delay.is_some() && !matches!(how, Settle::Nack { .. }) {
            return Err(Problem::invalid("delay needs extend=0", hint));
        }
        Ok(how)
    }

    fn names_delay(&self) -> bool {
        self.later.names_delay()
    }
}

async fn settle(call: &Call<'_>, verdict: &impl Verdict, handles: &[Handle]) -> Answer<Settled> {
    let mut how = verdict.how()?;
    let (api, topic) = (call.api().await?, call.args[0]);
    let leases = handles.iter().map(Handle::lease).collect::<Answer<_>>()?;
    let counted = match &mut how {
        Settle::Ack => Counted::Ack,
        // To the owner, 0 asks for the topic's backoff.
        Settle::Nack { delay_ms } if *delay_ms == 0 && verdict.names_delay() => {
            let backoff = api.lease_settings(topic).await?.retry_backoff;
            *delay_ms = backoff.is_some().into();
            Counted::Nack
        }
        Settle::Nack { .. } | Settle::Undeliver | Settle::Abandon => Counted::Nack,
        Settle::Extend { visibility_ms } => {
            if *visibility_ms == 0 {
                *visibility_ms = api.lease_settings(topic).await?.visibility_ms;
            }
            Counted::Extend
        }
    };
    let settled = call.counted(counted, api.settle(topic, how, leases, false).await)?;
    let explained = settled
        .into_iter()
        .map(|one| one.map_err(|fault| gone(fault, topic)));
    Ok(explained.collect())
}

/// A handle is opaque, so the partition and topic incarnation behind it are not something that its sender could correct.
fn gone(fault: WireFault, topic: &str) -> WireFault {
    match fault.code {
        ErrorCode::StaleLease => WireFault {
            message: format!(
                "topic {topic} has no such lease: it has ended, or it is another topic's"
            ),
            ..fault
        },
        ErrorCode::UnknownPartition | ErrorCode::UnknownTopic => WireFault::new(
            ErrorCode::StaleLease,
            format!("there is no such lease: {}", fault.message),
        )
        .hint("it is of another topic, or of a deleted one; do not send it again"),
        _ => fault,
    }
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct One<V> {
    #[serde(flatten)]
    handle: Handle,
    #[serde(flatten)]
    verdict: V,
}

pub(super) async fn one<V: Verdict>(call: &Call<'_>, query: One<V>, (): ()) -> Answer<Empty> {
    let mut settled = settle(call, &query.verdict, &[query.handle]).await?;
    settled.pop().transpose()?;
    Ok(Empty)
}

pub(super) async fn many<V: Verdict>(
    call: &Call<'_>,
    verdict: V,
    body: Batch<Handle>,
) -> Answer<Outcomes> {
    let handles = body.parse()?;
    drop(body);
    let settled = settle(call, &verdict, &handles).await?;
    let outcomes = settled.into_iter().map(|one| match one {
        Ok(()) => Outcome::Done { ok: true },
        Err(fault) => Outcome::Refused {
            error: fault.into(),
        },
    });
    answer(outcomes.collect())
}
