import { expect, test } from "bun:test";
import {
  formatSynchronousRecord,
  parseSynchronousRecord,
} from "../../../../core/failover/synchronous/synchronous_record.ts";
import { unrecordReplacedStandbys } from "../../../../proxy/failover/synchronous/replaced_servers.ts";
import { load } from "../../../core/config/files.ts";

/** Each server is `name@host`. */
const configOf = (...servers: string[]) =>
  load(
    servers
      .map((server, id) => {
        const [name, host] = server.split("@");
        return `backend_hostname${id} = '${host}'\nbackend_port${id} = 5432\nbackend_application_name${id} = '${name}'`;
      })
      .join("\n"),
  ).config;

test.each([
  ["is replaced", ["p@p", "a@other", "b@b"], ["b"]],
  ["gets another node ID", ["p@p", "b@b", "a@a"], ["a", "b"]],
  ["takes another's address", ["p@p", "a@b", "b@a"], []],
])("the recorded standbys after one %s", async (_, servers, expected) => {
  const lineage = { systemIdentifier: "7", timeline: 1 };
  let text = formatSynchronousRecord({ ...lineage, primary: "p", standbys: ["a", "b"], lsn: 1n });
  const replace = async (next: string) => {
    text = next;
  };
  const store = { read: async () => ({ text, replace }) };
  await unrecordReplacedStandbys(store, configOf("p@p", "a@a", "b@b"), configOf(...servers));
  expect(parseSynchronousRecord(text)?.standbys).toEqual(expected);
});
