/** The label that a node sets when it starts a clean shutdown. Placement skips such nodes. */
export const DRAINING = 'gradmesh.draining'
