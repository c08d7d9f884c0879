import { expect, test } from "bun:test";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { MessageTap } from "../../../core/wire/message_tap.ts";

test("reports each prefix once for any chunk size, with a reused buffer", () => {
  const queries = ["a", "longer than the prefix", "abc"];
  const stream = Buffer.concat([
    ...queries.map((sql) => encodeFrontend({ kind: "Query", sql })),
    encodeFrontend({ kind: "Sync" }),
  ]);
  for (let size = 1; size <= stream.length; size++) {
    const seen: string[] = [];
    const tap = new MessageTap<string[]>({
      prefixSize: () => 4,
      onMessage: (list, type, bytes, from, to) =>
        void list.push(String.fromCharCode(type, ...bytes.subarray(from, to))),
    });
    const buffer = Buffer.alloc(size);
    for (let at = 0; at < stream.length; at += size)
      tap.push(seen, buffer.subarray(0, stream.copy(buffer, 0, at)));
    expect(seen).toEqual(["Qa\0", "Qlong", "Qabc\0", "S"]);
  }
});
