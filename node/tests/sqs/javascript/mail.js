// The job of the manual's workers. A slow one outlasts the lease that test_javascript.py gives it.

import { setTimeout as sleep } from "node:timers/promises";

export async function send(to) {
  console.log(to);
  if (to !== "slow") throw new Error("no such address");
  await sleep(4_000);
}
