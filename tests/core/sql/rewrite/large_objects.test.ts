import { expect, test } from "bun:test";
import { createWithOid } from "../../../../core/sql/rewrite/large_objects.ts";
import { frameOf } from "../../../../core/wire/frame.ts";
import { decodeFrontend } from "../../../../core/wire/frontend.ts";

const call = {
  kind: "FunctionCall",
  functionId: 957,
  argumentFormats: [1],
  arguments: [new Uint8Array(4)],
  resultFormat: 1,
} as const;

test.each([
  ["16400", [0, 0, 0x40, 0x10]],
  ["4294967295", [0xff, 0xff, 0xff, 0xff]],
])("lo_creat becomes lo_create(%s)", (response, bytes) => {
  const message = createWithOid(call, 715, response);
  if (message === undefined) throw new Error("no message");
  expect(decodeFrontend(frameOf(message))).toEqual({
    ...call,
    functionId: 715,
    arguments: [Uint8Array.from(bytes)],
  });
});

test.each([null, "0", "-1", "4294967296", "x"])("%p is not a valid OID", (response) => {
  expect(createWithOid(call, 715, response)).toBeUndefined();
});
