/** The placeholders in a script's arguments that describe its world. `${name}` belongs to a shell or to Hydra, and stays as it is. */
const NAMED = /(?<![${])\{(\w+)\}/g
const QUOTIENT = /(?<![${])\{([1-9]\d{0,14})\/world_size\}/g

export interface World {
  world_size: number
  nnodes: number
  nproc_per_node: number
  node_rank: number
  local_rank: number
  master_addr: string
  master_port: number
}

export function withWorld(argument: string, world: World): string {
  return argument
    .replace(NAMED, (whole, name: keyof World) => (Object.hasOwn(world, name) ? String(world[name]) : whole))
    .replace(QUOTIENT, (_, total) => String(Number(total) / world.world_size))
}

/** Returns the numbers that a job's arguments divide among its ranks. */
export function dividedNumbers({ args, restartArgs = [] }: { args: string[]; restartArgs?: string[] | undefined }): number[] {
  return [...args, ...restartArgs].flatMap(argument => Array.from(argument.matchAll(QUOTIENT), ([, total]) => Number(total)))
}
