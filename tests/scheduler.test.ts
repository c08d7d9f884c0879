import { expect, test } from "bun:test";
import { setImmediate } from "node:timers/promises";
import { Scheduler } from "./scheduler.ts";

/** Submits a task per letter. Capital letters are exclusive. */
function submit(names: string) {
  const scheduler = new Scheduler();
  const running = new Map<string, () => void>();
  for (const name of names) {
    const task = () => new Promise<void>((resolve) => running.set(name, resolve));
    void scheduler.run(task, { isExclusive: name === name.toUpperCase() });
  }
  const finish = async (finished = "") => {
    for (const name of finished) {
      running.get(name)?.();
      running.delete(name);
    }
    await setImmediate();
    return [...running.keys()].join("");
  };
  const adapt = (idleCores: number) => {
    scheduler.adapt(idleCores);
    return finish();
  };
  return { finish, adapt };
}

test("three tasks run on a busy machine, and up to six on an idle one", async () => {
  const { finish, adapt } = submit("abcdefghi");
  expect(await adapt(0.1)).toBe("abc");
  expect(await finish("b")).toBe("acd");
  for (const expected of ["acde", "acdef", "acdefg", "acdefg"])
    expect(await adapt(2)).toBe(expected);
  expect(await finish("acd")).toBe("efg");
  expect(await finish("e")).toBe("fgh");
});

test("an exclusive task runs alone", async () => {
  const { finish, adapt } = submit("aBCde");
  expect(await adapt(2)).toBe("a");
  expect(await finish("a")).toBe("B");
  expect(await adapt(2)).toBe("B");
  expect(await finish("B")).toBe("C");
  expect(await finish("C")).toBe("de");
});

test("a failed task frees its slot", async () => {
  const scheduler = new Scheduler();
  const failed = scheduler.run(() => Promise.reject(new Error("failed")), { isExclusive: true });
  await expect(failed).rejects.toThrow("failed");
  expect(await scheduler.run(async () => 1)).toBe(1);
});
