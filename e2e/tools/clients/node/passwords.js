// The scenario of passwords. The library retries after a refused token, so the suite counts those at the members.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { Etcd3, EtcdAuthenticationFailedError, EtcdPermissionDeniedError } from "etcd3";
import { midpoint, retry } from "./scenario.js";
import { Watch, create } from "./watch.js";

/** @param {import("./scenario.js").App} app */
export async function passwords({ endpoints, prefix }) {
  const login = (password) => new Etcd3({ hosts: endpoints, auth: { username: "app", password } });
  await assert.rejects(retry(() => login("wrong").get(prefix)), EtcdAuthenticationFailedError);

  // Each round has two calls, so a proxy sends the logins to all three members.
  const record = [];
  for (let n = 0; n < 12; n++) {
    const user = login("app-password");
    record.push(await create(user, prefix + n, randomBytes(100)));
    user.close();
  }

  const user = login("app-password");
  await assert.rejects(retry(() => user.get("/forbidden")), EtcdPermissionDeniedError);
  const watch = new Watch(user, prefix, record[0].revision);
  await watch.expect(record);
  await watch.watcher.cancel();
  await midpoint();

  for (const { key, value } of record) {
    assert.deepEqual(await retry(() => user.get(key).buffer()), value, `${key} differs from the written value`);
  }
}
