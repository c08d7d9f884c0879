import { expect, test } from "bun:test";
import { BackendRefused } from "../../../core/auth/client.ts";
import { errorResponse } from "../../../core/wire/backend.ts";
import { LoginBackoff } from "../../../proxy/server/login_backoff.ts";

function fixture(code: string | undefined, pauseMs: number) {
  const server = { code, now: 0, logins: 0 };
  const backoff = new LoginBackoff(() => server.now);
  const connect = async () => {
    server.logins++;
    if (server.code === undefined) return "ok";
    throw new BackendRefused(
      "",
      "",
      errorResponse({ severity: "FATAL", code: server.code, message: "" }),
    );
  };
  const login = () => backoff.run(pauseMs, connect).catch((error: BackendRefused) => error.code);
  return { server, backoff, login, burst: () => Promise.all([login(), login(), login()]) };
}

test("a server that is starting gets one login attempt per backoff interval", async () => {
  const { server, login, burst } = fixture("57P03", 2000);
  await login();
  for (const logins of [1, 2, 2, 3]) {
    server.now += 1000;
    expect(await burst()).toEqual(["57P03", "57P03", "57P03"]);
    expect(server.logins).toBe(logins);
  }
});

test("a short backoff fails no login once the server has started", async () => {
  const { server, login, burst } = fixture("57P03", 10);
  await login();
  server.code = undefined;
  expect(await burst()).toEqual(["ok", "ok", "ok"]);
});

test.each(["28P01", "28000", "3D000", "53300"])(
  "%s does not affect the next login",
  async (code) => {
    const { server, login } = fixture(code, 60_000);
    await login();
    server.code = undefined;
    expect(await login()).toBe("ok");
  },
);

test("a retry that waits for a password blocks no other login", async () => {
  const { server, backoff, login } = fixture("57P03", 2000);
  await login();
  server.now = 2000;
  void backoff.run(2000, (onAccepted) => new Promise(() => onAccepted()));
  void login();
  expect(server.logins).toBe(2);
});
