//! Validates the operator's settings, and returns a [`Config`] or all of the errors.
//!
//! Invariants: no default hides a mistake (unknown keys, a node that is missing from its own list
//! of founders, ports that collide are reported), and each problem says what to do.

use super::advertise::advertised_addresses;
use super::place::{parse_bootstrap_mode, resolve_listen_addresses, resolve_shards_cpus_memory};
use super::problems::{ConfigErrors, ConfigProblemCollector};
use super::{ClusterTimings, Config, PartitionMoveSettings, ServeArgs, StorageSettings, variables};
use crate::limits;
use narad_core::defaults;
use narad_core::ids::NodeId;
use narad_core::suspicion::SUSPECT_AFTER_MIN_MS;
use narad_text::bare_numbers::forgotten_unit_warning;
use narad_text::{units, user_input};
use narad_wire::bulk::CopyPath;
use std::io::{self, Read};
use std::path::Path;

pub(super) fn build_validated_config(args: ServeArgs) -> Result<Config, ConfigErrors> {
    let mut problems = ConfigProblemCollector::default();
    let args = match &args.config {
        None => args,
        Some(path) => match read_file(path, &mut problems) {
            Some(file) => args.or(file),
            // Stop here: with an unreadable file, errors about missing settings would mislead.
            None => return Err(ConfigErrors(problems.0)),
        },
    };

    let timings = timings(&args, &mut problems);
    let moves = moves(&args, &timings, &mut problems);
    let movers = movers(&args, moves.max_in, &mut problems);
    let storage = storage(&args, &mut problems);
    let (min_voters, max_voters) = voters(&args, &mut problems);
    let node_id = node_id(&args, &mut problems);
    let finalizes_on_use = variables::finalizes_on_use(&mut problems);
    variables::check_log_format(&mut problems);

    // Make the path absolute, because the runtime does not open relative paths.
    let data_dir = args.data_dir.as_ref().map(|dir| {
        let absolute = |dir| std::path::absolute(dir).map_err(|error| error.to_string());
        user_input::expand_tilde(dir.clone())
            .and_then(absolute)
            .unwrap_or_else(|error| {
                problems.add("--data-dir", format!("is not a usable path: {error}"));
                dir.clone()
            })
    });
    if data_dir.is_none() {
        problems.add(
            "--data-dir",
            "is missing: say where this node keeps its data",
        );
    }

    let start = parse_bootstrap_mode(&args, &node_id, &mut problems);
    let security = super::SecuritySettings::from_args(&args, &mut problems);
    let has_run = data_dir.as_deref().is_some_and(super::has_node);
    let binds = resolve_listen_addresses(
        &args,
        security.requires_tls_and_login(),
        has_run,
        &mut problems,
    );
    let (shards, cpus, memory_bytes) = resolve_shards_cpus_memory(&args, &mut problems);
    let addrs = binds.as_ref().and_then(|binds| {
        advertised_addresses(&args, binds, &start, node_id.as_ref(), &mut problems)
    });

    // Only now is anything refused, so that the operator sees all problems at once.
    let (Some(node_id), Some(data_dir), Some(binds), Some(addrs), Some(start)) =
        (node_id, data_dir, binds, addrs, start)
    else {
        return Err(ConfigErrors(problems.0));
    };
    if !problems.0.is_empty() {
        return Err(ConfigErrors(problems.0));
    }

    let (addr, bulk_addr, http_addr) = addrs;
    Ok(Config {
        node_id,
        data_dir,
        listen: binds.listen,
        bulk: binds.bulk,
        http: binds.http,
        addr,
        bulk_addr,
        http_addr,
        start,
        restored: args.restored,
        allows_volatile_disk: args.allow_volatile_disk.unwrap_or(false),
        metrics_topics: args
            .metrics_topics
            .unwrap_or(limits::DEFAULT_TOPICS_WITH_METRICS),
        security,
        shards,
        move_connections: shards > 1 && args.move_connections.unwrap_or(true),
        movers,
        memory_bytes,
        cpus,
        timings,
        moves,
        storage,
        min_voters,
        max_voters,
        finalizes_on_use,
    })
}

/// Reads the configuration file. Invalid keys are reported and valid ones are used. `None` if the
/// file is unreadable.
fn read_file(path: &Path, problems: &mut ConfigProblemCollector) -> Option<ServeArgs> {
    let name = path.display();
    let text = std::fs::File::open(path).and_then(|file| {
        let mut bytes = Vec::new();
        let max_bytes = limits::CONFIG_FILE_MAX_BYTES;
        if file.take(max_bytes + 1).read_to_end(&mut bytes)? as u64 > max_bytes {
            return Err(io::Error::other(format!(
                "it is larger than {}",
                units::format_size(max_bytes)
            )));
        }
        narad_wire::text::utf8(&bytes)
            .map(str::to_owned)
            .map_err(io::Error::other)
    });
    let text = match text {
        Ok(text) => text,
        Err(error) => {
            let why = narad_storage::access::explain(path, &error);
            problems.add("--config", format!("cannot read {name}: {error}{why}"));
            return None;
        }
    };

    let table = match user_input::parse_toml(&text) {
        Ok(table) => table,
        Err(why) => {
            problems.add("--config", format!("{name}: {why}"));
            return None;
        }
    };

    let mut settings = ServeArgs::default();
    for (key, value) in table {
        match setting(&key, value) {
            Ok(one_setting) => settings = settings.or(one_setting),
            Err(why) => problems.add("--config", format!("{name}: {key}: {why}")),
        }
    }
    Some(settings)
}

/// Parses one key of the file. It accepts the same values as its flag, quoted or not.
fn setting(key: &str, value: toml::Value) -> Result<ServeArgs, String> {
    let flags = <ServeArgs as clap::Args>::augment_args(clap::Command::default());
    let Some(flag) = flags.get_arguments().find(|flag| flag.get_id() == key) else {
        let keys = flags.get_arguments().map(|flag| flag.get_id().as_str());
        let suggestion = user_input::spelling::did_you_mean_hint(key, keys);
        return Err(format!(
            "there is no such setting (narad serve --help lists them){suggestion}"
        ));
    };

    let text = match &value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Float(number) => Some(number.to_string()),
        _ => None,
    };
    // Convert the value to the type that its field has, going by the flag's placeholder in the
    // help.
    let value_name = flag.get_value_names().and_then(<[_]>::first);
    let value = match (value_name.map(clap::builder::Str::as_str), text) {
        (Some("N" | "MS" | "BYTES" | "BYTES/S"), Some(text)) => {
            let number = units::parse_in_unit_of_setting(key, &text)?;
            if let Some(warning) = forgotten_unit_warning(key, &text) {
                tracing::warn!("{key} = {warning}, in quotes");
            }

            i64::try_from(number)
                .map_err(|_| format!("{number} is too large"))?
                .into()
        }
        (Some("BOOL"), Some(text)) => user_input::parse_boolean(&text)
            .ok_or_else(|| format!("{text:?} is neither true nor false"))?
            .into(),
        (_, Some(text)) if flag.get_value_delimiter().is_some() => vec![text].into(),
        (_, Some(text)) if value.is_integer() => text.into(),
        _ => value,
    };

    let table = toml::Table::from_iter([(key.to_owned(), value)]);
    table
        .try_into()
        .map_err(|error: toml::de::Error| error.message().to_owned())
}

fn node_id(args: &ServeArgs, problems: &mut ConfigProblemCollector) -> Option<NodeId> {
    let Some(text) = &args.node_id else {
        problems.add(
            "--node-id",
            "is missing: give this node a name that it keeps for ever (for one node on loopback, narad dev needs no settings)",
        );
        return None;
    };
    NodeId::parse(text)
        .map_err(|error| problems.add("--node-id", format!("{text:?} {error}")))
        .ok()
}

fn timings(args: &ServeArgs, problems: &mut ConfigProblemCollector) -> ClusterTimings {
    let election_min_ms = args.election_min_ms.unwrap_or(defaults::ELECTION_MIN_MS);
    // The default maximum follows a raised minimum, so that a slow link needs only one setting.
    let election_max_ms = match election_min_ms < defaults::ELECTION_MAX_MS {
        true => defaults::ELECTION_MAX_MS,
        false => election_min_ms.saturating_add(election_min_ms / 2),
    };
    let timings = ClusterTimings {
        heartbeat_ms: args.heartbeat_ms.unwrap_or(defaults::HEARTBEAT_MS),
        election_min_ms,
        election_max_ms: args.election_max_ms.unwrap_or(election_max_ms),
        move_lease_ms: args.move_lease_ms.unwrap_or(defaults::MOVE_WRITE_LEASE_MS),
        clock_drift_ms: args.clock_drift_ms.unwrap_or(defaults::CLOCK_DRIFT_MS),
        suspect_after_ms: args.suspect_after_ms.unwrap_or(defaults::SUSPECT_AFTER_MS),
        lateness: crate::failpoint::lateness(),
        dead_after_ms: args.dead_after_ms.unwrap_or(defaults::DEAD_AFTER_MS),
        force_promote_after_ms: args
            .force_promote_after_ms
            .unwrap_or(defaults::FORCE_PROMOTE_AFTER_MS),
        disk_hung_after_ms: args
            .disk_hung_after_ms
            .unwrap_or(defaults::DISK_HUNG_AFTER_MS),
        planner_tick_ms: args.planner_tick_ms.unwrap_or(5_000),
        stop_timeout_ms: args.stop_timeout_ms.unwrap_or(30_000),
    };

    check_timings(&timings, problems);
    check_timing_ranges(&timings, problems);
    timings
}

fn check_timings(timings: &ClusterTimings, problems: &mut ConfigProblemCollector) {
    problems.add_unless(timings.heartbeat_ms >= 10, "--heartbeat-ms", || {
        "must be 10 or more".into()
    });
    problems.add_unless(timings.election_min_ms >= 100, "--election-min-ms", || {
        "must be 100 or more".into()
    });
    problems.add_unless(
        timings.election_max_ms > timings.election_min_ms,
        "--election-max-ms",
        || {
            format!(
                "must be above --election-min-ms ({})",
                timings.election_min_ms
            )
        },
    );

    problems.add_unless(
        timings.move_lease_ms > timings.heartbeat_ms.saturating_mul(2),
        "--move-lease-ms",
        || {
            format!(
                "must be above twice --heartbeat-ms ({}), or one late heartbeat fences an owner",
                timings.heartbeat_ms
            )
        },
    );
    problems.add_unless(
        timings.move_lease_ms > timings.election_max_ms,
        "--move-lease-ms",
        || {
            format!(
                "must be above --election-max-ms ({}), or every election fences owners",
                timings.election_max_ms
            )
        },
    );
    problems.add_unless(
        timings.clock_drift_ms >= timings.move_lease_ms / 100,
        "--clock-drift-ms",
        || "must be at least 1 % of --move-lease-ms: two machines' clocks differ that much".into(),
    );
    problems.add_unless(
        timings.dead_after_ms > timings.move_lease_ms.saturating_add(timings.clock_drift_ms),
        "--dead-after-ms",
        || {
            format!(
                "must be above --move-lease-ms + --clock-drift-ms ({}): an owner has to have \
                 fenced itself before it counts as dead",
                timings.move_lease_ms.saturating_add(timings.clock_drift_ms)
            )
        },
    );

    problems.add_unless(
        timings.force_promote_after_ms > timings.dead_after_ms,
        "--force-promote-after-ms",
        || format!("must be above --dead-after-ms ({})", timings.dead_after_ms),
    );
}

fn check_timing_ranges(timings: &ClusterTimings, problems: &mut ConfigProblemCollector) {
    problems.add_unless(
        timings.suspect_after_ms >= SUSPECT_AFTER_MIN_MS,
        "--suspect-after-ms",
        || format!("must be {SUSPECT_AFTER_MIN_MS} or more, or one lost packet reroutes keys"),
    );

    for (flag, value) in [
        ("--disk-hung-after-ms", timings.disk_hung_after_ms),
        ("--planner-tick-ms", timings.planner_tick_ms),
        ("--stop-timeout-ms", timings.stop_timeout_ms),
    ] {
        problems.add_unless(value >= 100, flag, || "must be 100 or more".into());
    }
    for (flag, value) in [
        ("--suspect-after-ms", timings.suspect_after_ms),
        ("--force-promote-after-ms", timings.force_promote_after_ms),
        ("--planner-tick-ms", timings.planner_tick_ms),
        ("--stop-timeout-ms", timings.stop_timeout_ms),
    ] {
        problems.add_unless(value <= 7 * 86_400_000, flag, || {
            "must be a week or less".into()
        });
    }
}

fn copy_path(args: &ServeArgs, problems: &mut ConfigProblemCollector) -> Option<CopyPath> {
    let way = args.copy_path.as_deref().unwrap_or("auto");
    let known = [CopyPath::Splice, CopyPath::PreadSend];
    let chosen = known.into_iter().find(|path| path.as_str() == way);
    problems.add_unless(chosen.is_some() || way == "auto", "--copy-path", || {
        format!("is {way:?}; it can be auto, splice or read-send")
    });
    chosen
}

fn moves(
    args: &ServeArgs,
    timings: &ClusterTimings,
    problems: &mut ConfigProblemCollector,
) -> PartitionMoveSettings {
    let max_in_flight = args
        .max_in_flight_moves
        .unwrap_or(defaults::MAX_IN_FLIGHT_MOVES);
    let max_in = args.max_moves_in.unwrap_or(defaults::MAX_MOVES_IN);
    let max_out = args.max_moves_out.unwrap_or(defaults::MAX_MOVES_OUT);
    // An operator who lowers a limit wants fewer moves at once, however small they are.
    let is_lowered = max_in_flight < defaults::MAX_IN_FLIGHT_MOVES
        || max_in < defaults::MAX_MOVES_IN
        || max_out < defaults::MAX_MOVES_OUT;

    let settings = PartitionMoveSettings {
        freeze_ttl_ms: args
            .freeze_ttl_ms
            .unwrap_or(defaults::MOVE_FREEZE_TIMEOUT_MS),
        freeze_budget_ms: args
            .freeze_budget_ms
            .unwrap_or(defaults::MOVE_FREEZE_GOAL_MS),
        lag_bound_max_bytes: args
            .lag_bound_max_bytes
            .unwrap_or(defaults::LAG_AT_FREEZE_MAX_BYTES),
        passes_max: args.passes_max.unwrap_or(defaults::STALLED_COPY_PASSES_MAX),
        max_in_flight,
        max_in,
        max_out,
        small_per_slot: match is_lowered {
            true => 1,
            false => defaults::SMALL_MOVES_PER_SLOT,
        },
        copy_path: copy_path(args, problems),
    };

    problems.add_unless(
        settings.freeze_budget_ms >= 1 && settings.freeze_budget_ms < settings.freeze_ttl_ms,
        "--freeze-budget-ms",
        || {
            format!(
                "must be 1 or more and below --freeze-ttl-ms ({})",
                settings.freeze_ttl_ms
            )
        },
    );
    problems.add_unless(
        settings.freeze_ttl_ms >= 100 && settings.freeze_ttl_ms < timings.force_promote_after_ms,
        "--freeze-ttl-ms",
        || {
            format!(
                "must be 100 or more and below --force-promote-after-ms ({})",
                timings.force_promote_after_ms
            )
        },
    );

    problems.add_unless(
        (4_096..=1 << 30).contains(&settings.lag_bound_max_bytes),
        "--lag-bound-max-bytes",
        || "must be 4096 to 1073741824".into(),
    );
    problems.add_unless(
        (1..=1_000).contains(&settings.passes_max),
        "--passes-max",
        || "must be 1 to 1000".into(),
    );

    problems.add_unless(
        (1..=256).contains(&settings.max_in_flight),
        "--max-in-flight-moves",
        || "must be 1 to 256".into(),
    );
    for (flag, value) in [
        ("--max-moves-in", settings.max_in),
        ("--max-moves-out", settings.max_out),
    ] {
        problems.add_unless((1..=settings.max_in_flight).contains(&value), flag, || {
            format!(
                "must be 1 to --max-in-flight-moves ({})",
                settings.max_in_flight
            )
        });
    }
    settings
}

/// The number of mover threads. More than the limit on inbound moves would only idle.
fn movers(args: &ServeArgs, max_in: usize, problems: &mut ConfigProblemCollector) -> usize {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let movers = args.movers.unwrap_or((cpus / 2).min(max_in).max(1));
    problems.add_unless((1..=max_in.max(1)).contains(&movers), "--movers", || {
        format!("must be 1 to --max-moves-in ({max_in})")
    });
    movers
}

fn storage(args: &ServeArgs, problems: &mut ConfigProblemCollector) -> StorageSettings {
    let settings = StorageSettings {
        segment_bytes: args.segment_bytes.unwrap_or(defaults::SEGMENT_BYTES),
        cache_bytes: args.cache_bytes,
        wal_cap_bytes: args.wal_cap_bytes,
        scrub_bytes_per_s: args.scrub_bytes_per_s,
        scrub_every_ms: args.scrub_every_ms.unwrap_or(limits::SCRUB_EVERY_MS),
        snapshot_entries: args
            .snapshot_entries
            .unwrap_or(limits::RAFT_ENTRIES_PER_SNAPSHOT),
    };

    let (min, max) = limits::SNAPSHOT_ENTRIES_RANGE;
    problems.add_unless(
        (min..=max).contains(&settings.snapshot_entries),
        "--snapshot-entries",
        || format!("must be {min} to {max}"),
    );
    problems.add_unless(
        (1 << 20..=16 << 30).contains(&settings.segment_bytes),
        "--segment-bytes",
        || "must be 1048576 (1 MiB) to 17179869184 (16 GiB)".into(),
    );
    problems.add_unless(settings.scrub_every_ms >= 1_000, "--scrub-every-ms", || {
        "must be 1000 or more".into()
    });
    problems.add_unless(
        settings.wal_cap_bytes.is_none_or(|bytes| bytes >= 64 << 20),
        "--wal-cap-bytes",
        || "must be 67108864 (64 MiB) or more".into(),
    );
    settings
}

fn voters(args: &ServeArgs, problems: &mut ConfigProblemCollector) -> (usize, usize) {
    let min = args.min_voters.unwrap_or(defaults::MIN_VOTERS);
    let max = args.max_voters.unwrap_or(defaults::MAX_VOTERS);
    problems.add_unless((1..=max).contains(&min), "--min-voters", || {
        format!("must be 1 to --max-voters ({max})")
    });
    problems.add_unless((1..=15).contains(&max), "--max-voters", || {
        "must be 1 to 15: every voter slows every commit".into()
    });
    (min, max)
}
