/** The protocols of systemd: status messages (sd_notify(3)) and socket activation (sd_listen_fds(3)). */
import type { Log } from "../../../core/base/ports.ts";
import type { InheritedSockets, SharedSocket } from "../../../proxy/transport/conn.ts";

/** Sends `READY=1`, `STOPPING=1` or `MAINPID=…`. Does nothing when systemd has not started this process. */
export const sdNotify = (state: string, log: Log): Promise<void> => send(() => [state], log);

/** For Type=notify-reload. A reload is synchronous, so both messages can follow it. */
export const sdNotifyReloaded = (log: Log): Promise<void> =>
  send((nowUs) => [`RELOADING=1\nMONOTONIC_USEC=${nowUs}`, "READY=1"], log);

async function send(messagesAt: (nowUs: bigint) => readonly string[], log: Log): Promise<void> {
  const { NOTIFY_SOCKET } = process.env;
  if (NOTIFY_SOCKET === undefined || NOTIFY_SOCKET === "") return;
  try {
    const { monotonicUs, sendDatagram } = await import(
      "../../../proxy/transport/kernel/datagram.ts"
    );
    for (const message of messagesAt(monotonicUs())) sendDatagram(NOTIFY_SOCKET, message);
  } catch (error) {
    const detail = error instanceof Error ? error.message : String(error);
    log.write("WARNING", "could not notify the service manager", { detail });
  }
}

const FIRST_DESCRIPTOR = 3;
const socketName = (index: number): string => `systemd#${index}`;

/** The sockets of a socket unit. After `pgpool upgrade` they are among the `inherited` ones. */
export function activatedSockets(inherited: InheritedSockets | undefined): readonly SharedSocket[] {
  const { LISTEN_PID, LISTEN_FDS } = process.env;
  const count = LISTEN_PID === String(process.pid) ? Number(LISTEN_FDS) : 0;
  const sockets: SharedSocket[] = [];
  for (let index = 0; ; index++) {
    const name = socketName(index);
    const descriptor = index < count ? FIRST_DESCRIPTOR + index : inherited?.take(name);
    if (descriptor === undefined) return sockets;
    sockets.push({ name, descriptor });
  }
}
