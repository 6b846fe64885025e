// The scenarios that read and write keys.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { PAUSE, VALUE_SIZES, WRITERS, inParallel, midpoint, retry } from "./scenario.js";

/**
 * Adds 1 to the counter and stores the result in the key receipt, unless that key exists. Returns the result.
 * The library's STM is not used: it sends serializable reads to all members, so it fails if one lags.
 */
async function increment(etcd, counter, receipt) {
  for (;;) {
    const [current] = (await etcd.get(counter).exec()).kvs;
    const result = Number(current.value) + 1;
    const response = await etcd
      .if(counter, "Mod", "==", current.mod_revision)
      .and(receipt, "Version", "==", 0)
      .then(etcd.put(counter).value(result), etcd.put(receipt).value(result))
      .else(etcd.get(receipt))
      .commit();
    if (response.succeeded) return result;

    const [earlier] = response.responses[0].response_range.kvs;
    if (earlier) return Number(earlier.value);
  }
}

/** @param {import("./scenario.js").App} app */
export async function writers({ etcd, prefix }) {
  const counter = `${prefix}counter`;
  await retry(() => etcd.put(counter).value(0));

  const record = {};
  let isSecondHalf = false;
  midpoint().then(() => (isSecondHalf = true));
  await inParallel(WRITERS, async (writer) => {
    for (let n = 0, remaining = 4; remaining > 0; n++) {
      if (isSecondHalf) remaining--;
      const receipt = `${prefix}${writer}/${n}`;
      record[receipt] = await retry(() => increment(etcd, counter, receipt));
      await sleep(PAUSE);
    }
  });

  const results = Object.values(record);
  assert.equal(new Set(results).size, results.length, "two increments had the same result");
  const stored = await retry(() => etcd.getAll().prefix(prefix).numbers());
  assert.deepEqual(stored, { ...record, [counter]: results.length }, "the keys differ from the record");
}

/** @param {import("./scenario.js").App} app */
export async function values({ etcd, prefix }) {
  const record = Object.fromEntries(VALUE_SIZES.map((size) => [prefix + size, randomBytes(size)]));
  for (const [key, value] of Object.entries(record)) await retry(() => etcd.put(key).value(value));
  await midpoint();

  for (const [key, value] of Object.entries(record)) {
    assert(value.equals(await retry(() => etcd.get(key).buffer())), `${key} differs from the written value`);
  }
  const stored = await retry(() => etcd.getAll().prefix(prefix).buffers());
  assert(isDeepStrictEqual(stored, record), "the list differs from the written values");
}

/** @param {import("./scenario.js").App} app */
export async function pages({ etcd, prefix }) {
  const [keys, pageSize] = [60, 7];
  const key = (n) => prefix + String(n).padStart(3, "0");
  const record = await inParallel(keys, async (n) => {
    const value = randomBytes(100 * (n + 1));
    await retry(() => etcd.put(key(n)).value(value));
    return [key(n), value];
  });

  const readPage = (start, revision) =>
    retry(() => etcd.getAll().inRange({ start, end: `${prefix}~` }).limit(pageSize).revision(revision).exec());
  let page = await readPage(prefix, 0);
  const [listed, revision] = [page.kvs, page.header.revision];
  await midpoint();

  await retry(() => etcd.delete().key(key(20)));
  await retry(() => etcd.put(key(30)).value("changed"));
  await retry(() => etcd.put(key(keys)).value("added"));
  while (page.more) {
    page = await readPage(`${listed.at(-1).key}\0`, revision);
    assert.equal(Number(page.count), keys - listed.length, "a page has the wrong count");
    assert.equal(page.kvs.length, Math.min(pageSize, keys - listed.length), "a page has the wrong size");
    listed.push(...page.kvs);
  }

  const entries = listed.map((kv) => [kv.key.toString(), kv.value]);
  assert(isDeepStrictEqual(entries, record), "the pages differ from the written keys");
}
