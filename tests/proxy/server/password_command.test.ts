/** When backend_password_command runs again. */
import { expect, spyOn, test } from "bun:test";
import { PasswordCommand } from "../../../proxy/server/passwords/command.ts";

test("an old token is renewed in the background, and a much older one before it is used", async () => {
  using clock = spyOn(performance, "now");
  const config = {
    backend_password_command: "echo $$",
    backend_password_command_timeout: 30,
    backend_password_refresh_interval: 300,
  };
  const login = { host: "db", port: 5432, database: "app", user: "app" };
  const command = new PasswordCommand(() => config as never, login, { write() {} } as never);
  const getAt = (seconds: number) => {
    clock.mockReturnValue(seconds * 1000);
    return command.get();
  };
  const first = await getAt(0);
  expect(await getAt(400)).toBe(first);
  const second = await command.renew();
  expect(second).not.toBe(first);
  expect(await getAt(500)).toBe(second);
  expect(await getAt(1400)).not.toBe(second);
});
