import { describe, expect, test } from "bun:test";
import { BackendRefused } from "../../../core/auth/client.ts";
import { AuthenticationFailed, BackendUnavailable } from "../../../core/base/errors.ts";
import { errorResponse } from "../../../core/wire/backend.ts";
import {
  classifyFailure,
  ProbeTimeout,
  reasonOf,
  sleep,
} from "../../../proxy/server/connection.ts";

const refusedWith = (code: string) =>
  new BackendRefused("refused", "why", errorResponse({ severity: "FATAL", code, message: "why" }));
const unreachable = (code: string) =>
  new BackendUnavailable("failed to create a backend 0 connection", {
    cause: Object.assign(new Error("connect"), { code }),
  });

describe("classification of a connection failure", () => {
  const rows: readonly [string, unknown, ReturnType<typeof classifyFailure>][] = [
    ["nobody listens", unreachable("ECONNREFUSED"), "refused"],
    ["no socket file", unreachable("ENOENT"), "refused"],
    ["no route", unreachable("EHOSTUNREACH"), "failing"],
    ["no such name", unreachable("ENOTFOUND"), "unknown"],
    ["no descriptor for the connection", unreachable("EMFILE"), "unknown"],
    ["too slow", new ProbeTimeout(100), "failing"],
    ["wrong password", refusedWith("28P01"), "alive"],
    ["no line in pg_hba.conf", refusedWith("28000"), "alive"],
    ["no such database", refusedWith("3D000"), "alive"],
    ["no place left", refusedWith("53300"), "alive"],
    ["a login trigger", refusedWith("P0001"), "alive"],
    ["its commit", refusedWith("23503"), "alive"],
    ["its temp_file_limit", refusedWith("53400"), "alive"],
    ["one on a serializable standby", refusedWith("0A000"), "alive"],
    ["a shutdown during one", refusedWith("57P01"), "failing"],
    ["no password of ours", new AuthenticationFailed("none"), "alive"],
    ["starting, stopping or recovering", refusedWith("57P03"), "failing"],
    ["out of memory", refusedWith("53200"), "failing"],
    ["nonsense", new Error("nonsense"), "failing"],
    ["not even an error", undefined, "failing"],
  ];
  test.each(rows)("%s", (_, error, failing) => expect(classifyFailure(error)).toBe(failing));

  test("is reported in one line", () => {
    expect(reasonOf(new ProbeTimeout(100))).toBe("no response within 100 ms");
    expect(reasonOf(refusedWith("28P01"))).toBe("why");
    expect(reasonOf(undefined)).toBe("undefined");
  });
});

describe("pause", () => {
  const race = (paused: Promise<void>) =>
    Promise.race([paused.then(() => "resolved"), Bun.sleep(20).then(() => "pending")]);

  test("resolves immediately if the signal is already aborted", async () => {
    expect(await race(sleep(60_000, AbortSignal.abort()))).toBe("resolved");
  });

  test("does not overflow the timer", async () => {
    const stop = new AbortController();
    expect(await race(sleep(2 ** 31, stop.signal))).toBe("pending");
    stop.abort();
  });
});
