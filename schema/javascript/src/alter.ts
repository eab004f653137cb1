// Changes a topic's settings, of which the pause is one. A repeat sets the same values, so these
// calls are resent after a lost answer.

import { checkNames } from "./checks.js";
import { leftOut, NaradError } from "./errors.js";
import { ONLY_AT_CREATION, SETTINGS, settingFields } from "./existing.js";
import { callTopic, type Source } from "./source.js";
import type { Abortable, AlterOptions, TopicSettings, Unreached } from "./types.js";
import { logToStandardError } from "./worker/text.js";

const CHANGEABLE = SETTINGS.filter((name) => !ONLY_AT_CREATION.includes(name));

function checkChanges(settings: TopicSettings): void {
  checkNames("alter", settings, CHANGEABLE);
  if (Object.values(settings).every((value) => value === undefined)) {
    throw new TypeError("alter needs at least one setting");
  }

  // JSON has null for each of these, and a node would leave that setting as it is.
  for (const [name, value] of Object.entries(settings)) {
    if (JSON.stringify(value) === "null") throw new TypeError(`${name} cannot be ${value}`);
  }
}

/** The node's hint names a parameter of its HTTP interface. */
function rethrowWithOwnHint(error: unknown): never {
  if (!(error instanceof NaradError) || error.code !== "wouldDelete") throw error;

  const loss = error.message.slice(0, -`; ${error.hint}`.length);
  throw new NaradError(error.code, loss, "nothing was changed; { acceptLoss: true } does it");
}

export async function alter(
  source: Source,
  settings: TopicSettings,
  options: AlterOptions,
): Promise<void> {
  checkChanges(settings);
  checkNames("alter(settings, options)", options, ["acceptLoss", "signal"]);
  const { acceptLoss = false, signal } = options;
  if (typeof acceptLoss !== "boolean") throw new TypeError("acceptLoss must be true or false");

  // Even false is sent. A node of 0.21.0 cannot check for a loss, and refuses this parameter.
  const path = `?accept_loss=${acceptLoss}`;
  const body = JSON.stringify(settingFields(settings));
  const request = { method: "PATCH", path, expects: "topic", body, signal } as const;
  const answer = await callTopic(source, request).catch(rethrowWithOwnHint);

  const { name, warnings = [] } = answer.lines[0] as { name: string; warnings?: string[] };
  for (const warning of warnings) logToStandardError(`topic ${name}: ${warning}`);
}

export async function setPaused(
  source: Source,
  paused: boolean,
  options: Abortable,
): Promise<void> {
  const call = paused ? "pause" : "resume";
  checkNames(call, options, ["signal"]);

  const method = paused ? "POST" : "DELETE";
  const request = { method, path: "/pause", expects: "paused", signal: options.signal } as const;
  const { unreached } = (await callTopic(source, request)).lines[0] as { unreached: Unreached[] };
  if (unreached.length === 0) return;

  const hint = "an owner follows once it hears of it; repeat the call to be sure";
  throw new NaradError("unavailable", `the ${call} is stored, but ${leftOut(unreached)}`, hint);
}
