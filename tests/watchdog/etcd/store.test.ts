/** Reading etcd records that another release has written. */
import { expect, test } from "bun:test";
import { storeOf } from "../../../watchdog/etcd/store.ts";

const read = (key: string, value: string) =>
  storeOf({ revision: 1, entries: [{ key, value, modified: 1 }] });

test("a record may have unknown fields and omit optional ones", () => {
  const { backends } = read("backends", '{"statuses":[2],"primary":0,"nodeName":"a","future":1}');
  expect(backends).toMatchObject({ statuses: [2], primary: 0, changes: [] });
});

test.each([
  ["backends", '{"statuses":"up","primary":0,"nodeName":"a"}'],
  ["nodes/1", "{}"],
  ["leader", "{"],
  ["orders/1", '{"name":"FUTURE_REQUEST","nodes":[0],"flags":0,"requestedBy":1}'],
  ["future/1", "{}"],
])("ignores %s with the value %s", (key, value) => {
  expect(read(key, value)).toEqual(storeOf({ revision: 1, entries: [] }));
});
