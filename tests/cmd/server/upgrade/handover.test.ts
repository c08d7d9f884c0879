/** The fixtures are JSON text in the format of the previous release, so that a rename cannot change them. */
import { expect, test } from "bun:test";
import { parseInheritedState, parseMessage } from "../../../../cmd/server/upgrade/handover.ts";

test.each([
  '{"kind":"node_wanted"}',
  '{"kind":"node","hasPrimary":true}',
  `{"kind":"node","hasPrimary":false,"node":{"now":1.5,"movedAt":2,"origin":0.5,
    "self":{"id":0,"hostname":"a","wdPort":9000,"pgpoolPort":9999,"delegateIp":"","prefix":"/p/"},
    "node":{"state":"LEADER","backends":{"status":{"statuses":[2],"primary":0},"quarantined":[]}}}}`,
  '{"kind":"node_stays","why":"x"}',
  '{"kind":"started"}',
  '{"kind":"failed","why":"x"}',
  '{"kind":"servers","status":{"statuses":[3],"primary":-1,"unreplaced":{"node":0,"byOperator":true}}}',
  '{"kind":"primary_lost","status":{"statuses":[3],"primary":-1,"detached":{"node":0,"byOperator":false}}}',
  '{"kind":"lost","nodes":[1]}',
  '{"kind":"reload"}',
  '{"kind":"act","id":1,"action":"pause","database":"app"}',
  '{"kind":"act","id":1,"action":"withdraw_pause"}',
  '{"kind":"drain","id":1,"nodes":[1],"timeoutMs":500}',
  '{"kind":"cancel","id":1,"processId":7,"secret":"00ff"}',
  `{"kind":"blocks","id":1,
    "blocks":[{"query_id":"0123456789abcdef","query":null,"blocked_at":1,"expires_at":2}]}`,
  '{"kind":"done","id":1,"isComplete":true}',
  '{"kind":"release","id":1}',
  '{"kind":"redefined","database":"app"}',
  '{"kind":"kept","facts":{"vacates":["app"],"altersRoles":false}}',
  '{"kind":"stop","mode":"fast"}',
])("accepts message %#, also with an unknown field", (line) => {
  expect(parseMessage(line)).toEqual(JSON.parse(line));
  expect(parseMessage(line.replace("{", '{"future":1,'))).toEqual(JSON.parse(line));
});

test.each(['{"kind":"future","id":"a"}', '{"kind":"toString"}'])("ignores %s", (line) => {
  expect(parseMessage(line)).toBeUndefined();
});

test.each(["{", "null", '{"kind":"node","node":{}}'])("reports %s as invalid", (line) => {
  expect(parseMessage(line)?.kind).toBe("invalid");
});

test("an invalid command is reported with its id and field", () => {
  expect(parseMessage('{"kind":"act","id":4,"action":"future"}')).toEqual({
    kind: "invalid",
    id: 4,
    why: expect.stringContaining('"act": action:'),
  });
});

test("the inherited state may have unknown fields", () => {
  const text = `{"channel":3,"sockets":[{"name":"a","descriptor":4}],
    "disabled":["app"],"blocks":[]}`;
  expect(parseInheritedState(text.replace("{", '{"future":1,'))).toEqual(JSON.parse(text));
  expect(() => parseInheritedState('{"channel":3}')).toThrow("PGPOOL_INHERITANCE");
});
