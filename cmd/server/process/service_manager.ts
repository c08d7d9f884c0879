/** Messages to systemd, for a service with Type=notify (sd_notify(3)). */
import type { Log } from "../../../core/base/ports.ts";

/** Sends `READY=1`, `STOPPING=1` or `MAINPID=…`. Does nothing when systemd has not started this process. */
export async function sdNotify(state: string, log: Log): Promise<void> {
  const { NOTIFY_SOCKET } = process.env;
  if (NOTIFY_SOCKET === undefined || NOTIFY_SOCKET === "") return;
  try {
    const { sendDatagram } = await import("../../../proxy/transport/kernel/datagram.ts");
    sendDatagram(NOTIFY_SOCKET, state);
  } catch (error) {
    const detail = error instanceof Error ? error.message : String(error);
    log.write("WARNING", `could not send ${state} to the service manager`, { detail });
  }
}
