/** The check of etcd that `doctor` and `check --connect` run. */
import { expect } from "bun:test";
import { checkEtcd } from "../../../cmd/server/watchdog/connections.ts";
import { EtcdMembers } from "../harness/etcd.ts";
import { eventually, Scope, testNeeding } from "../harness/harness.ts";

const test = await testNeeding("etcd");

test("the check writes nothing, and reports a NOSPACE alarm", async () => {
  await using scope = new Scope();
  const etcd = await EtcdMembers.startQuick(scope);
  const [endpoint = ""] = etcd.endpoints.split(",");
  const settings = { endpoints: [endpoint], prefix: "/p/", user: "", password: "", tls: undefined };
  const untilReported = (text: string) =>
    eventually(
      async () => JSON.stringify(await checkEtcd(settings)),
      (messages) => messages.includes(text),
    );
  await untilReported("connected to etcd");
  expect(await etcd.ctl("get", "--prefix", "/p/")).toMatchObject({ code: 0, stdout: "" });

  const body = JSON.stringify({ action: "ACTIVATE", alarm: "NOSPACE", memberID: "1" });
  const response = await fetch(`${endpoint}/v3/maintenance/alarm`, { method: "POST", body });
  expect(response.ok).toBe(true);
  await untilReported("database space exceeded");
});
