/** A mock etcd JSON gateway for watchdog/etcd/client.ts. */

import type { Change, StoreResponse } from "../../../watchdog/etcd/store.ts";
import { VirtualTime } from "../simulation/time.ts";
import { MockEtcd } from "./mock_etcd.ts";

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
export function mockGateway(prefix: string) {
  const etcd = new MockEtcd(new VirtualTime(), () => {});
  const key = (encoded: string) => text(encoded).slice(prefix.length);
  const changeOf = ({ request_put: put, request_delete_range: range }: Operation): Change[] => {
    if (range !== undefined) return [{ kind: "delete", key: key(range.key) }];
    if (put === undefined) return [];
    const lease = put.lease === "0" ? undefined : put.lease;
    return [{ kind: "put", key: key(put.key), value: text(put.value), lease }];
  };
  const responseTo = (method: string, body: Body): StoreResponse | undefined => {
    const { ID: lease = "", TTL, compare = [], success = [] } = body;
    if (method === "lease/grant") return etcd.responseTo({ kind: "grant", seconds: Number(TTL) });
    if (method === "lease/keepalive") return etcd.responseTo({ kind: "renew", lease });
    if (method === "lease/revoke") etcd.revoke(lease);
    if (method !== "kv/txn") return undefined;
    const conditions = compare.map((each) => ({
      key: key(each.key),
      modified: Number(each.mod_revision),
    }));
    return etcd.responseTo({ kind: "write", conditions, changes: success.flatMap(changeOf) });
  };
  const server = Bun.serve({
    port: 0,
    hostname: "127.0.0.1",
    fetch: async (request) => {
      const method = new URL(request.url).pathname.slice("/v3/".length);
      if (method === "watch") return new Response(new ReadableStream());
      const response = responseTo(method, (await request.json()) as Body);
      if (response?.kind === "granted")
        return Response.json({ ID: response.lease, TTL: response.seconds });
      if (response?.kind === "renewed") return Response.json({ result: { TTL: response.seconds } });
      if (response?.kind !== "written") return Response.json({});
      const { revision, entries } = response.contents;
      const kvs = entries.map((entry) => ({
        key: base64(prefix + entry.key),
        value: base64(entry.value),
        mod_revision: entry.modified,
      }));
      const responses = [{ response_range: { kvs } }];
      return Response.json({ header: { revision }, succeeded: response.isDone, responses });
    },
  });
  return { etcd, server, url: `http://127.0.0.1:${server.port}` };
}
