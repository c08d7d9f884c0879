/** A mock etcd JSON gateway for watchdog/etcd/client.ts. */

import type { Change, StoreAnswer } from "../../../watchdog/etcd/store.ts";
import { VirtualTime } from "../simulation/time.ts";
import { PlayedEtcd } from "./played_etcd.ts";

type Operation = {
  readonly request_put?: { readonly key: string; readonly value: string; readonly lease: string };
  readonly request_delete_range?: { readonly key: string };
};
type Body = {
  readonly ID?: string;
  readonly TTL?: string;
  readonly compare?: readonly { readonly key: string; readonly mod_revision: string }[];
  readonly success?: readonly Operation[];
};

const text = (encoded: string) => Buffer.from(encoded, "base64").toString();
const base64 = (plain: string) => Buffer.from(plain).toString("base64");

/** Its leases never end. Stop `server` at the end of the test. */
export function playGateway(prefix: string) {
  const etcd = new PlayedEtcd(new VirtualTime(), () => {});
  const key = (encoded: string) => text(encoded).slice(prefix.length);
  const changeOf = ({ request_put: put, request_delete_range: range }: Operation): Change[] => {
    if (range !== undefined) return [{ kind: "delete", key: key(range.key) }];
    if (put === undefined) return [];
    const lease = put.lease === "0" ? undefined : put.lease;
    return [{ kind: "put", key: key(put.key), value: text(put.value), lease }];
  };
  const answerTo = (method: string, body: Body): StoreAnswer | undefined => {
    const { ID: lease = "", TTL, compare = [], success = [] } = body;
    if (method === "lease/grant") return etcd.answerTo({ kind: "grant", seconds: Number(TTL) });
    if (method === "lease/keepalive") return etcd.answerTo({ kind: "renew", lease });
    if (method === "lease/revoke") etcd.revoke(lease);
    if (method !== "kv/txn") return undefined;
    const conditions = compare.map((each) => ({
      key: key(each.key),
      modified: Number(each.mod_revision),
    }));
    return etcd.answerTo({ kind: "write", conditions, changes: success.flatMap(changeOf) });
  };
  const server = Bun.serve({
    port: 0,
    hostname: "127.0.0.1",
    fetch: async (request) => {
      const method = new URL(request.url).pathname.slice("/v3/".length);
      if (method === "watch") return new Response(new ReadableStream());
      const answer = answerTo(method, (await request.json()) as Body);
      if (answer?.kind === "granted")
        return Response.json({ ID: answer.lease, TTL: answer.seconds });
      if (answer?.kind === "renewed") return Response.json({ result: { TTL: answer.seconds } });
      if (answer?.kind !== "written") return Response.json({});
      const { revision, entries } = answer.contents;
      const kvs = entries.map((entry) => ({
        key: base64(prefix + entry.key),
        value: base64(entry.value),
        mod_revision: entry.modified,
      }));
      const responses = [{ response_range: { kvs } }];
      return Response.json({ header: { revision }, succeeded: answer.isDone, responses });
    },
  });
  return { etcd, server, url: `http://127.0.0.1:${server.port}` };
}
