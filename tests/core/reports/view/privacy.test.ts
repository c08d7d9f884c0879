import { expect, test } from "bun:test";
import { showPoolPools } from "../../../../core/reports/show/processes.ts";
import { redactProcess } from "../../../../core/reports/view/privacy.ts";
import { view } from "../views.ts";

test("SHOW pool_pools hides statements and addresses from other users", () => {
  const processes = view.processes();
  const [used] = processes.flatMap(({ pools }) => pools).filter((pool) => pool?.connected === true);
  const statement = used?.backends.find((backend) => backend?.statement)?.statement ?? "";
  if (used === undefined || statement === "") throw new Error("somebody must be at work");
  const shownTo = (user: string) => {
    const seen = processes.map((process) => redactProcess({ user }, process));
    return JSON.stringify(showPoolPools({ ...view, processes: () => seen }).rows);
  };
  expect(shownTo(used.user)).toContain(JSON.stringify(statement));
  expect(shownTo(used.user)).toContain(JSON.stringify(used.clientHost));
  expect(shownTo("another")).toContain("<insufficient privilege>");
  expect(shownTo("another")).not.toContain(JSON.stringify(statement));
  expect(shownTo("another")).not.toContain(JSON.stringify(used.clientPort));
  expect(shownTo("another")).toContain(used.user); // who is there is no secret
});
