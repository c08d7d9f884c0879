import { expect, test } from "bun:test";
import { FunctionSettings } from "../../../proxy/pooling/function_settings.ts";

test("clients that see a new version at the same time share one reading of the functions", async () => {
  const functions = new FunctionSettings(() => 0);
  const { promise, resolve } = Promise.withResolvers<string[]>();
  let readings = 0;
  const read = () => {
    readings++;
    return promise;
  };
  const learned = [1, 2, 3].map(() => functions.learn("a", 0, read).then(() => functions.names));
  expect(functions.areKnown).toBe(false);
  resolve(["app.tenant"]);
  expect(await Promise.all(learned)).toEqual(Array(3).fill(["app.tenant"]));
  await functions.learn("a", 0, read);
  expect([readings, functions.areKnown]).toEqual([1, true]);
});

test("a reading that fails keeps the old names, and is tried again", async () => {
  const functions = new FunctionSettings(() => 0);
  await functions.learn("a", 0, async () => ["app.old"]);
  await functions.learn("b", 0, async () => undefined);
  expect(functions.names).toEqual(["app.old"]);
  await functions.learn("b", 0, async () => ["app.new"]);
  expect(functions.names).toEqual(["app.new"]);
});

test("a version from before a definition is not believed, and its names do not replace newer ones", async () => {
  const functions = new FunctionSettings(() => 0);
  const { promise, resolve } = Promise.withResolvers<string[]>();
  const old = functions.learn("a", functions.generation, () => promise);
  functions.doubt();
  await functions.learn("b", -1, async () => ["app.new"]);
  resolve(["app.old"]);
  await old;
  expect([functions.names, functions.areKnown]).toEqual([["app.new"], false]);
});
