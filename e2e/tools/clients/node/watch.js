// The scenario of watches.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import { Etcd3 } from "etcd3";
import { VALUE_SIZES, inParallel, midpoint, retry, waitUntil } from "./scenario.js";

/** @typedef {{ revision: number, key: string, value: Buffer }} Write */

/**
 * Writes a key exactly once, also if the call is retried.
 * @returns {Promise<Write>}
 */
export async function create(etcd, key, value) {
  const response = await retry(() =>
    etcd.if(key, "Create", "==", 0).then(etcd.put(key).value(value)).else(etcd.get(key)).commit(),
  );
  const revision = response.succeeded
    ? response.header.revision
    : response.responses[0].response_range.kvs[0].mod_revision;
  return { revision: Number(revision), key, value };
}

/** Collects the events of a prefix. */
export class Watch {
  /** @type {Write[]} */
  writes = [];
  /** @type {string[]} */
  deletions = [];

  constructor(etcd, prefix, startRevision) {
    this.watcher = etcd.watch().prefix(prefix).startRevision(startRevision).watcher();
    this.watcher.on("put", (kv) => {
      this.writes.push({ revision: Number(kv.mod_revision), key: kv.key.toString(), value: kv.value });
    });
    this.watcher.on("delete", (kv) => this.deletions.push(kv.key.toString()));
  }

  /** @param {Write[]} record */
  async expect(record) {
    await waitUntil(`the watch delivers ${record.length} events`, () => this.writes.length >= record.length);
    assert(isDeepStrictEqual(this.writes.splice(0), record), "the events differ from the writes");
  }
}

/** @param {import("./scenario.js").App} app */
export async function watch({ etcd, endpoints, prefix }) {
  const createBatch = async (name, largeSizes = []) => {
    const sizes = [...Array(20).fill(100), ...largeSizes];
    const writes = await inParallel(sizes.length, (n) => create(etcd, `${prefix}${name}/${n}`, randomBytes(sizes[n])));
    return writes.sort((a, b) => a.revision - b.revision);
  };

  // One of these watches is at the member that is killed. The library resumes it by itself.
  const start = (await create(etcd, prefix, Buffer.from("start"))).revision + 1;
  const watches = endpoints.map((hosts) => new Watch(new Etcd3({ hosts }), prefix, start));
  const expectEverywhere = (record) => Promise.all(watches.map((each) => each.expect(record)));

  await expectEverywhere(await createBatch("first", VALUE_SIZES));
  await midpoint();
  const second = await createBatch("second");
  await expectEverywhere(second);
  await Promise.all(watches.map((each) => each.watcher.cancel()));

  const missed = await createBatch("missed", [64 << 10]);
  const resumed = new Watch(etcd, prefix, second.at(-1).revision + 1);
  await resumed.expect([...missed, ...(await createBatch("last"))]);

  await retry(() => etcd.delete().key(prefix));
  await waitUntil("the deletion", () => resumed.deletions.length > 0);
  assert.deepEqual(resumed.deletions, [prefix]);
}
