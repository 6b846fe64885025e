// Runs one scenario of `e2e clients` with the package etcd3. e2e/src/server/clients/scenario.rs describes how it is called.

import { Etcd3 } from "etcd3";
import { pages, values, writers } from "./keys.js";
import { passwords } from "./passwords.js";
import { elections, leases, locks } from "./sessions.js";
import { watch } from "./watch.js";

const scenarios = { writers, values, watch, leases, locks, elections, pages, passwords };
const [name, urls] = process.argv.slice(2);
const endpoints = urls.split(",");

process.on("uncaughtException", (error) => {
  console.error(error.stack);
  console.error(`${error.constructor.name}: ${error.message.split("\n")[0]}`);
  process.exit(1);
});

await scenarios[name]({ etcd: new Etcd3({ hosts: endpoints }), endpoints, prefix: `/${name}/` });
process.exit(0);
