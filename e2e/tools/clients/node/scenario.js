// What the Node.js scenarios share.

import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { GRPCCancelledError, GRPCUnavailableError } from "etcd3";

// In milliseconds. It detects a hang, not a slow machine.
const PATIENCE = 60_000;
export const PAUSE = 50;
export const WRITERS = 4;
export const VALUE_SIZES = [100, 1 << 10, 4 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 20];

/** @typedef {{ etcd: import("etcd3").Etcd3, endpoints: string[], prefix: string }} App */

/** Waits until the suite lets the scenario continue. The leader may have been killed by then. */
export async function midpoint() {
  console.log("midpoint");
  await once(process.stdin, "data");
}

/** Whether an election or a lost connection explains an error. */
function isTransient(error) {
  return (
    error instanceof GRPCUnavailableError ||
    error instanceof GRPCCancelledError ||
    error.isBrokenCircuitError ||
    // etcd has no gRPC code for a renewal at a leader that is stepping down.
    error.message.includes("not a primary lessor")
  );
}

/** Retries a call while its error is transient. A failed attempt may still have had its effect. */
export async function retry(call) {
  for (const deadline = performance.now() + PATIENCE; ; await sleep(PAUSE)) {
    try {
      return await call();
    } catch (error) {
      if (!isTransient(error) || performance.now() > deadline) throw error;
    }
  }
}

export async function waitUntil(description, condition) {
  for (const deadline = performance.now() + PATIENCE; !(await retry(condition)); await sleep(2 * PAUSE)) {
    assert(performance.now() < deadline, `timed out: ${description}`);
  }
}

/** Returns the results of work for 0 to count - 1. */
export function inParallel(count, work) {
  return Promise.all(Array.from({ length: count }, (_, n) => work(n)));
}
