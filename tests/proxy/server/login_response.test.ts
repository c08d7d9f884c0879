/** Messages sent to a client at the end of login. */
import { expect, test } from "bun:test";
import {
  authenticationOk,
  backendKeyData,
  encodeBackend,
  noticeResponse,
  readyForQuery,
} from "../../../core/wire/backend.ts";
import { encodeLoginResponse } from "../../../proxy/server/login_response.ts";
import { open, receive, ServerConn } from "../server_conn.ts";

const version = encodeBackend({
  kind: "NegotiateProtocolVersion",
  major: 3,
  minor: 0,
  unrecognizedOptions: [],
});
const notice = noticeResponse({ severity: "NOTICE", code: "00000", message: "welcome" });
const statuses = Buffer.concat([
  encodeBackend({ kind: "ParameterStatus", name: "TimeZone", value: "Etc/UTC" }),
  encodeBackend({ kind: "ParameterStatus", name: "server_version", value: "15.4" }),
]);
const ok = authenticationOk();
const ready = readyForQuery("I");
const processId = 0x81020304;

test.each([4, 32])("the usual messages, with a key of %d bytes", async (length) => {
  const theirs = backendKeyData(1, new Uint8Array(length));
  const backend = await open(
    new ServerConn([receive(Buffer.concat([ok, statuses, theirs, ready]))]),
  );
  const secretKey = new Uint8Array(length).fill(7);
  const expected = Buffer.concat([ok, statuses, backendKeyData(processId, secretKey), ready]);
  expect(Buffer.from(encodeLoginResponse(backend, { processId, secretKey }))).toEqual(expected);
});

test("notices and the protocol's version are in PostgreSQL's order, and notices come once", async () => {
  const output = Buffer.concat([version, ok, notice, statuses, ready]);
  const backend = await open(new ServerConn([receive(output)]));
  const noKey = { processId, secretKey: new Uint8Array(0) };
  expect(Buffer.from(encodeLoginResponse(backend, noKey))).toEqual(output);
  const second = Buffer.concat([version, ok, statuses, ready]);
  expect(Buffer.from(encodeLoginResponse(backend, noKey))).toEqual(second);
});
