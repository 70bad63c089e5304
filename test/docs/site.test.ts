import t from 'tap'
import { recordKeys, responseKeys, routeTable } from '../../scripts/key-reference.ts'
import { toPythonMarkdown } from '../../scripts/site/dialect.ts'
import { navigationOf, pagesIn } from '../../scripts/site/navigation.ts'
import { sitePathOf } from '../../scripts/site/pages.ts'
import { findFiles, read, replaceLinks } from './markdown.ts'

t.test('the tables of the index pages lead to every page of the manual once', async t => {
  const listed = pagesIn(navigationOf('docs/README.md')).filter(page => !page.startsWith('repository/'))
  const pages = [...findFiles('docs/**/*.md').map(sitePathOf), 'reference/python-api.md']
  t.same(listed.sort(), pages.sort())
})

t.test('links are replaced in text, and not in code', async t => {
  const code = '`[a](a.md)` and [b](https://example.org)\n\n```python\nlayers[0](x)\n```\n'
  const replaced = replaceLinks('docs/train/jobs.md', `[\`x[0]\` and\nmore](../../examples/x.py#top) ${code}`, link => link.target)
  t.equal(replaced, `[\`x[0]\` and\nmore](examples/x.py) ${code}`)
})

t.test('the contents of list items get four spaces, and bars in code spans lose their backslash', async t => {
  const code = '```yaml\na:\n  b: 1\n| `\\|` |\n```\n'
  t.equal(toPythonMarkdown(code), code)
  t.equal(
    toPythonMarkdown('1. Run:\n\n   ```sh\n   a \\\n     b\n   ```\n\n2. End'),
    '1. Run:\n\n    ```sh\n    a \\\n      b\n    ```\n\n2. End'
  )
  t.equal(toPythonMarkdown('- a\n  - b\n    c\n- d\n'), '- a\n    - b\n      c\n- d\n')
  t.equal(toPythonMarkdown('| `a\\|b` | c\\|d |\n'), '| `a|b` | c\\|d |\n')
})

t.test("the generated lists have the keys of a release's records and routes, with nested keys and roles", async t => {
  const api = read('test/upgrade/released-api.txt').split('\n')
  t.match(recordKeys(api), '### Record `pin`\n\n- `job`, `pinned`, `type`\n')
  t.match(recordKeys(api), /^- In `jobs.resources`: .*`memoryBytes`/m)
  t.match(responseKeys(api), '### `GET /v1/ping`\n\nIt needs the role `read`.\n\n- `pid`\n')
  t.match(responseKeys(api), '### `POST /v1/tokens`\n\nIt needs the role `admin`.')
  t.notMatch(responseKeys(api), '/v2')
})

t.test('the generated table has each route below /v1 with its role, also one that returns no JSON', async t => {
  const table = routeTable(read('test/upgrade/released-api.txt').split('\n'))
  t.match(table, '| `GET /v1/jobs/*/files/*` | `read` |\n')
  t.match(table, '| `POST /v1/jobs` | `submit` |\n')
  t.match(table, '| `POST /v1/leave` | `admin` |\n')
  t.notMatch(table, /healthz|v2|paths/)
})
