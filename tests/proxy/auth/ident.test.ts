import { expect, test } from "bun:test";
import { parseIdentUser, queryIdent } from "../../../proxy/auth/ident.ts";
import type { Conn, ConnHandler, Transport } from "../../../proxy/transport/conn.ts";

const responses: [string, string | undefined][] = [
  ["6191, 23 : USERID : UNIX : stjohns\r\n", "stjohns"],
  ["6191,23:USERID:UNIX,utf-8:a:b c\r\n", "a:b c"],
  ["6191, 23 : ERROR : NO-USER\r\n", undefined],
  ["6191, 23 : USERID : UNIX : stjohns", undefined],
  ["", undefined],
];
test.each(responses)("of %j the user is %p", (response, user) => {
  expect(parseIdentUser(response)).toBe(user as string);
});

test("the ident request includes both ports", async () => {
  const requested: unknown[] = [];
  let handler: ConnHandler | undefined;
  const conn = {
    set handler(next: ConnHandler) {
      handler = next;
      queueMicrotask(() => handler?.onData(Buffer.from("5001,9999:USERID:UNIX:ann\r\n")));
    },
    send: (bytes: Uint8Array) => requested.push(Buffer.from(bytes).toString()),
    destroy: () => requested.push("closed"),
  } as unknown as Conn;
  const transport = {
    connect: async (target: unknown) => {
      requested.push(target);
      return conn;
    },
  } as unknown as Transport;
  expect(await queryIdent(transport, { host: "10.0.0.7", port: 5001 }, 9999)).toBe("ann");
  expect(requested).toEqual([
    { kind: "tcp", host: "10.0.0.7", port: 113 },
    "5001,9999\r\n",
    "closed",
  ]);
});
