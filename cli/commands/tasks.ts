import { Command, Option } from 'commander'
import type { TaskStatus, TaskSummary } from '../../actors/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { duration, integer } from '../../common/options/index.ts'
import { counted, plain, table } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { untilInterrupted } from '../interrupt.ts'
import { atNode, nodeCommand } from '../options.ts'

const STATUSES: TaskStatus[] = ['waiting', 'running', 'done', 'failed', 'cancelled']

interface RetryFlags {
  node?: string
  failed?: boolean
  retries?: number
  idempotent?: boolean
  deadline?: number
}

export function tasksCommand(context: Context): Command {
  return new Command('tasks')
    .description('list the calls that were started as tasks, cancel them, or start failed ones again')
    .addCommand(listCommand(context), { isDefault: true })
    .addCommand(retryCommand(context))
    .addCommand(cancelCommand(context))
}

function listCommand(context: Context): Command {
  return nodeCommand('list', 'list the tasks of the mesh with their states; this is the default')
    .addOption(new Option('--status <status>', 'list only the tasks in this state').choices(STATUSES))
    .action(async ({ node, status }: { node?: string; status?: TaskStatus }) => {
      const { output, mesh } = context
      const tasks = await tasksWith(context, node, status)
      for (const task of tasks) output.record({ type: 'task', ...task })
      if (tasks.length === 0) return output.line(status === undefined ? 'the mesh has no tasks' : `no task is ${status}`)
      const rows = tasks.map(({ id, status, address, method }) => [plain(id), status, plain(address), plain(method)])
      output.lines(table(['TASK', 'STATUS', 'ACTOR', 'METHOD'], rows, { columns: output.columns, fold: ['METHOD', 'ACTOR'] }))
      const failed = tasks.filter(task => task.status === 'failed')
      for (const { id, error } of failed) output.line(plain(`${id}: ${error?.name}: ${error?.message}`))
      const counts = STATUSES.map(name => ({ name, count: tasks.filter(task => task.status === name).length }))
      output.line(
        `${counted(tasks.length, 'task')}: ${counts.flatMap(({ name, count }) => (count > 0 ? `${count} ${name}` : [])).join(', ')}`
      )
      if (failed.length > 0) output.line(`start the failed ones again with: ${mesh} tasks retry --failed${atNode(node)}`)
    })
}

function retryCommand(context: Context): Command {
  return nodeCommand('retry', 'start failed or cancelled tasks again, with the same ids and arguments')
    .argument('[tasks...]', "the tasks' ids")
    .option('--failed', 'start all failed tasks again')
    .flag('--retries <n>', 'how often to repeat the call if it fails again (default: as before)', integer(0, 1_000_000))
    .option('--idempotent', 'the call may safely be executed twice, so repeat it after the loss of a node')
    .flag('--deadline <time>', 'how long one execution may take, such as 2h (default: as before)', duration(1, 2 ** 31 - 1))
    .action(async (named: string[], { node, failed = false, retries, idempotent, deadline }: RetryFlags) => {
      if (named.length > 0 === failed) throw new InvalidParametersError('give either the ids of tasks or --failed')
      const { client } = await context.node(node)
      const ids = failed ? (await tasksWith(context, node, 'failed')).map(({ id }) => id) : named
      if (ids.length === 0) context.output.line('no task is failed')
      for (const id of ids) {
        await client.actors.tasks.retry(id, { retries, idempotent, deadline })
        context.output.record({ type: 'task-retried', id })
        context.output.line(`started task ${plain(id)} again`)
      }
    })
}

function cancelCommand(context: Context): Command {
  return nodeCommand('cancel', 'cancel tasks that have not finished')
    .argument('<tasks...>', "the tasks' ids")
    .action(async (ids: string[], { node }: { node?: string }) => {
      const { tasks } = (await context.node(node)).client.actors
      for (const id of ids) {
        await tasks.cancel(id)
        const status = await tasks.status(id)
        context.output.record({ type: 'task-cancelled', id, status })
        context.output.line(status === 'cancelled' ? `task ${plain(id)} is cancelled` : `task ${plain(id)} had already finished: ${status}`)
      }
    })
}

async function tasksWith(context: Context, node: string | undefined, status: TaskStatus | undefined): Promise<TaskSummary[]> {
  const { client } = await context.node(node)
  const found: TaskSummary[] = []
  await untilInterrupted(context, async signal => {
    for await (const task of client.actors.tasks.list({ signal })) if (status === undefined || task.status === status) found.push(task)
  })
  return found
}
