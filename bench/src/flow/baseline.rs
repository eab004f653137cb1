//! The server's processor time for a record that is produced, consumed and acked, against another
//! program's.
//!
//! Invariants: both programs run side by side and get the same flows in rounds; the time counts
//! until the last ack.

use super::{FlowArgs, PARTITIONS, TOPIC, flow};
use crate::error::RigError;
use crate::report::bars::{Bar, Bound, Pairs};
use crate::rig::bench_cluster::Measured;
use crate::rig::callers::Marks;
use crate::rig::rounds::{Rounds, ratios};
use crate::stop::Stop;
use serde_json::{Value, json};
use std::path::Path;

pub(super) async fn measure(
    args: &FlowArgs,
    program: &Path,
    stop: &Stop,
) -> Result<(Bar, Value), RigError> {
    let (_dir, clusters) = Measured::start_beside(&args.cluster, program).await?;
    let used_us = Rounds::warm(args.pairs).of_two("against the baseline", async |side| {
        let cluster = &clusters[side];
        cluster.fresh(TOPIC, PARTITIONS).await?;
        let seconds = || cluster.cpu().seconds().unwrap_or(f64::NAN);
        let before = seconds();
        let (slot, ..) = flow(cluster, Marks::None, args.calls(), stop).await?;
        Ok((seconds() - before) * 1e6 / slot.records as f64)
    });
    let [ours, theirs] = &used_us.await?;
    let ratios = ratios(ours, theirs);
    let name = "batched flow: server CPU a record / the baseline's";
    let told = json!({
        "program": program.display().to_string(),
        "record_cpu_us": Pairs::of(ours),
        "baseline_record_cpu_us": Pairs::of(theirs),
    });
    Ok((Bar::paired(name, &ratios, Bound::AtMost(1.1)), told))
}
