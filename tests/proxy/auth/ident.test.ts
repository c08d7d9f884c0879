import { expect, test } from "bun:test";
import { askIdent, userIn } from "../../../proxy/auth/ident.ts";
import type { Conn, ConnHandler, Transport } from "../../../proxy/transport/conn.ts";

const answers: [string, string | undefined][] = [
  ["6191, 23 : USERID : UNIX : stjohns\r\n", "stjohns"],
  ["6191,23:USERID:UNIX,utf-8:a:b c\r\n", "a:b c"],
  ["6191, 23 : ERROR : NO-USER\r\n", undefined],
  ["6191, 23 : USERID : UNIX : stjohns", undefined],
  ["", undefined],
];
test.each(answers)("of %j the user is %p", (answer, user) => {
  expect(userIn(answer)).toBe(user as string);
});

test("the ident request includes both ports", async () => {
  const asked: unknown[] = [];
  let handler: ConnHandler | undefined;
  const conn = {
    set handler(next: ConnHandler) {
      handler = next;
      queueMicrotask(() => handler?.onData(Buffer.from("5001,9999:USERID:UNIX:ann\r\n")));
    },
    send: (bytes: Uint8Array) => asked.push(Buffer.from(bytes).toString()),
    destroy: () => asked.push("closed"),
  } as unknown as Conn;
  const transport = {
    connect: async (target: unknown) => {
      asked.push(target);
      return conn;
    },
  } as unknown as Transport;
  expect(await askIdent(transport, { host: "10.0.0.7", port: 5001 }, 9999)).toBe("ann");
  expect(asked).toEqual([{ kind: "tcp", host: "10.0.0.7", port: 113 }, "5001,9999\r\n", "closed"]);
});
