import type { ControlServer, ControlServerInit } from '../../web/control-socket.ts'

export type { ControlServer }

/** Serves a node's control socket. The server is loaded on first use, so that commands which only talk to a node start quickly. */
export async function serveControl(init: ControlServerInit): Promise<ControlServer> {
  return (await import('../../web/control-socket.ts')).serveControl(init)
}
