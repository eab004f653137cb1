// The job of the manual's worker. It outlasts the lease that test_javascript.py gives it.

import { setTimeout as sleep } from "node:timers/promises";

export async function send(to) {
  console.log(to);
  await sleep(4_000);
}
