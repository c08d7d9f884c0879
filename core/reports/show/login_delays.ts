/** SHOW pool_login_delays: user/address pairs that are throttled after failed logins. */

import type { AdminView, LoginDelayView } from "../view/view.ts";
import { type Column, type Table, tableOf } from "./table.ts";

const columns: readonly Column<LoginDelayView>[] = [
  ["username", ({ user }) => user],
  ["client_host", ({ address }) => address],
  ["failed_logins", ({ count }) => count],
  ["seconds_since_last", ({ sinceMs }) => Math.floor(sinceMs / 1000)],
  ["delay_ms", ({ delayMs }) => delayMs],
  ["waiting", ({ waiting }) => waiting],
];

export const showPoolLoginDelays = (view: AdminView): Table =>
  tableOf(columns, view.loginDelays().origins);
