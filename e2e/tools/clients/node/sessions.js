// The scenarios of leases, and of the locks and elections that use them.

import assert from "node:assert/strict";
import { EtcdLeaseInvalidError, EtcdLockFailedError } from "etcd3";
import { inParallel, midpoint, retry, waitUntil } from "./scenario.js";

// In seconds. No scenario lasts as long.
const LONG_TTL = 600;
const SHORT_TTL = 2;
const CONTENDERS = 3;

/** Writes a key with a new lease, which is not renewed. It starts again if the lease expires before the write. */
async function putLeased(etcd, key, ttl) {
  for (;;) {
    try {
      return await retry(async () => {
        const lease = etcd.lease(ttl, { autoKeepAlive: false });
        await lease.put(key).value("leased");
        return lease;
      });
    } catch (error) {
      if (!(error instanceof EtcdLeaseInvalidError)) throw error;
    }
  }
}

/** @param {import("./scenario.js").App} app */
export async function leases({ etcd, prefix }) {
  const [kept, abandoned] = [`${prefix}kept`, `${prefix}abandoned`];
  const lease = await putLeased(etcd, kept, LONG_TTL);
  const state = () => retry(async () => etcd.leaseClient.leaseTimeToLive({ ID: await lease.grant(), keys: true }));
  let start = performance.now();
  const elapsed = () => (performance.now() - start) / 1000;
  await putLeased(etcd, abandoned, SHORT_TTL);
  await midpoint();

  await waitUntil("the abandoned lease expires", async () => !(await etcd.get(abandoned).exists()));
  assert(elapsed() >= SHORT_TTL, "the lease expired early");

  await waitUntil("the TTL decreases", async () => Number((await state()).TTL) <= LONG_TTL - 3);
  start = performance.now();
  assert.equal(Number((await retry(() => lease.keepaliveOnce())).TTL), LONG_TTL);
  const { TTL, keys } = await state();
  assert(Number(TTL) >= LONG_TTL - 1 - elapsed(), `the TTL is ${TTL} after a renewal`);
  assert.deepEqual(keys.map(String), [kept]);

  await retry(() => lease.revoke());
  assert(!(await retry(() => etcd.get(kept).exists())), "the key has outlived its lease");
}

/** Returns the lock, or null if it is held. */
function tryLock(etcd, name) {
  return retry(async () => {
    const lock = etcd.lock(name).ttl(LONG_TTL);
    try {
      return await lock.acquire();
    } catch (error) {
      if (error instanceof EtcdLockFailedError) return null;
      // The failed attempt may have taken the lock.
      await retry(() => lock.release());
      throw error;
    }
  });
}

/** @param {import("./scenario.js").App} app */
export async function locks({ etcd, prefix }) {
  const [name, counter] = [`${prefix}lock`, `${prefix}counter`];
  await retry(() => etcd.put(counter).value(0));
  const first = await tryLock(etcd, name);
  assert(first, "the free lock was refused");
  await midpoint();

  assert.equal(await tryLock(etcd, name), null, "the holder has lost the lock");
  await retry(() => first.release());

  let holders = 0;
  await inParallel(CONTENDERS, async () => {
    let lock;
    await waitUntil("the lock is free", async () => (lock = await tryLock(etcd, name)));
    assert.equal(++holders, 1, "the lock has two holders");
    const count = await retry(() => etcd.get(counter).number());
    await retry(() => etcd.put(counter).value(count + 1));
    holders--;
    await retry(() => lock.release());
  });
  assert.equal(await retry(() => etcd.get(counter).number()), CONTENDERS, "the holders have lost an update");
}

/** @param {import("./scenario.js").App} app */
export async function elections({ etcd, prefix }) {
  const election = etcd.namespace(prefix).election("election", LONG_TTL);
  const first = await election.campaign("first").wait();
  const observer = await election.observe();
  assert.equal(observer.leader(), "first");

  let isSecondElected = false;
  election.campaign("second").on("elected", () => (isSecondElected = true));
  await waitUntil("both campaign", async () => (await etcd.getAll().prefix(prefix).count()) === 2);
  await midpoint();

  assert.equal(await retry(() => election.leader()), "first");
  assert(!isSecondElected, "both candidates are elected");
  await first.resign();
  await waitUntil("the second candidate is elected", () => isSecondElected);
  await waitUntil("the observer sees the second leader", () => observer.leader() === "second");
}
