import { expect, test } from "bun:test";
import { nodeId } from "../../../../../core/base/state.ts";
import { noticeResponse } from "../../../../../core/wire/backend.ts";
import { Responses } from "../../../../../proxy/session/forwarding/queue/responses.ts";
import type { ResponseEvents } from "../../../../../proxy/session/forwarding/responses/response_reader.ts";
import { ResponseReader } from "../../../../../proxy/session/forwarding/responses/response_reader.ts";
import { ClientTransaction } from "../../../../../proxy/transaction/client_transaction.ts";

const effects = {
  onComplete() {},
  parameterStatus: () => false,
  beforeReady() {},
  onNotification() {},
};
const quiet: ResponseEvents = {
  onInternalError: () => "none",
  onUnsolicitedError: () => false,
  onFatal() {},
  rejectsBlock: false,
  onInvalidMessage() {},
  onUnreplicatedCommit: () => false,
  shutdownError: () => false,
  mayRetryOn: () => false,
  onRetryableError() {},
  onDrained() {},
  onCopyIn() {},
};

test("an internal message is never inserted inside a server message", () => {
  const seen: Uint8Array[] = [];
  const sink = (send: (bytes: Uint8Array) => void) => ({
    send(bytes: Uint8Array) {
      send(bytes);
      return true;
    },
    pause() {},
    resume() {},
  });
  const replies = new Responses(
    sink((bytes) => void seen.push(bytes.slice())),
    new ClientTransaction(),
  );
  const reader = new ResponseReader(replies, effects, { failed: () => true }, quiet);
  const link = replies.attach(
    nodeId(0),
    sink(() => {}),
  );
  replies.primaryLink = link;
  const notice = noticeResponse({ severity: "NOTICE", code: "00000", message: "hello" });
  const row = Buffer.from("440000000b00010000000141", "hex");
  const done = Buffer.concat([Buffer.from("C\0\0\0\rSELECT 1\0"), Buffer.from("Z\0\0\0\x05I")]);

  replies.expect("Query", link, undefined);
  replies.sendAsync(notice);
  reader.receive(link, new Uint8Array(row.subarray(0, 8)));
  expect(replies.midMessage).toBe(true);
  replies.sendAsync(notice);
  reader.receive(link, new Uint8Array(row.subarray(8)));
  reader.receive(link, new Uint8Array(done));
  expect(Buffer.concat(seen)).toEqual(Buffer.concat([notice, row, done, notice]));
});
