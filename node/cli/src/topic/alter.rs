//! `narad topic alter`.

use super::args::TopicAlterArgs;
use super::history::refuse_to_delete_history;
use super::tables::spread;
use super::{settings, warn};
use crate::cluster::noting_finalization;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use narad_core::meta::Setting;
use narad_wire::client::{Settings, TopicView, release_needed_for};
use narad_wire::error::{Subcode, WireError};

/// The settings that the command changes.
struct Alteration<'a> {
    name: &'a str,
    settings: &'a Settings,
    change: &'a [Setting],
    accept_loss: bool,
}

impl Alteration<'_> {
    async fn send(&self, session: &CliSession, partitions: Option<u32>) -> CliResult<TopicView> {
        let name = self.name;
        Ok(match (partitions, self.change.is_empty()) {
            (None, true) => {
                let hint = "name a setting; narad topic alter --help lists them";
                return Err(CliError::usage("nothing to change", hint));
            }
            (Some(count), true) => session.grow_topic(name, count).await?,
            (_, false) => self.send_settings(session, partitions).await?,
        })
    }

    /// The first call accepts no loss, because only its refusal says what is lost.
    async fn send_settings(
        &self,
        session: &CliSession,
        partitions: Option<u32>,
    ) -> CliResult<TopicView> {
        let Self {
            name,
            settings,
            change,
            accept_loss,
        } = *self;

        let altered = match partitions {
            None => session.alter_topic(name, settings, change).await,
            Some(count) => {
                session
                    .alter_and_grow_topic(name, settings, change, count)
                    .await
            }
        };
        let loss = match altered {
            Err(WireError::Fault(fault)) if fault.subcode() == Some(Subcode::WouldDelete) => {
                fault.message
            }
            altered => return Ok(altered?),
        };
        if !accept_loss {
            let hint = "nothing was changed; --accept-loss does it";
            return Err(CliError::new("wouldDelete", loss, hint));
        }

        ProgressDisplay::new(session.json).print_notice(&loss);
        let altering = session.alter_topic_accepting_loss(name, settings, change, partitions);
        Ok(altering.await?)
    }
}

pub(super) async fn run_alter_command(
    session: &CliSession,
    args: TopicAlterArgs,
    out: &mut BufferedStdout,
) -> CliResult {
    let (new_settings, changed_settings) = args.settings.named();
    if !args.accept_loss {
        refuse_to_delete_history(session, &args.name, &new_settings, &changed_settings).await?;
    }
    if changed_settings.contains(&Setting::DedupWindowMs) && new_settings.dedup_window_ms == 0 {
        ProgressDisplay::new(session.json).print_notice(
            "a dedup window of 0 is the default of 5m; only records without ids are never dropped",
        );
    }

    let stops_growth = new_settings.dedup_until_done || new_settings.key_max_leases > 0;
    if stops_growth && args.partitions.is_some() {
        return Err(CliError::usage(
            "a topic with --dedup-until-done or --key-max-leases cannot grow",
            "add the partitions first, in a command of its own",
        ));
    }

    let alteration = Alteration {
        name: &args.name,
        settings: &new_settings,
        change: &changed_settings,
        accept_loss: args.accept_loss,
    };
    let sending = alteration.send(session, args.partitions);
    let topic = noting_finalization(session, release_needed_for(&new_settings), sending).await?;
    if let Some(partitions) = args.partitions {
        ProgressDisplay::new(session.json).print_notice(&format!(
            "keys will hash over {partitions} partitions; stored records stay where they are, and a repeat of one with a dedup id may be stored once more"
        ));
    }

    warn(&topic);
    if session.json {
        return out.write_json_line(&topic);
    }
    out.write_line(format_args!("topic {} is changed", topic.name))?;
    out.write_line(format_args!(
        "partitions  {}: {}",
        topic.partitions.len(),
        spread(&topic)
    ))?;
    settings(&topic, out)
}
