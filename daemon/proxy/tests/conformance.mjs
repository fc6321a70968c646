// Runs the public suite http-cache-tests against `isochrone proxy`: `node daemon/proxy/tests/conformance.mjs`.
// It installs the suite with npm into a temporary folder, and fails on any failure that docs/proxy-caching.md does not explain.

import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdtempSync, rmSync } from 'node:fs'
import http from 'node:http'
import net from 'node:net'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { text } from 'node:stream/consumers'

const EXPLAINED = [
  /^age-parse-(nonnumeric|negative|float|prefix-twoline|dup-.*|.*parameter)$/,
  /^stale-close-/,
  /^304-etag-update-response-ETag$/,
  /^partial-store-partial-/,
  /^conditional-lm-fresh-no-lm$/
]

async function freePort () {
  const server = net.createServer().listen(0, '127.0.0.1')
  await once(server, 'listening')
  const { port } = server.address()
  await once(server.close(), 'close')
  return port
}

const binary = resolve(process.env.ISOCHRONE_BINARY ?? 'target/release/isochrone')
const folder = mkdtempSync(join(tmpdir(), 'conformance-'))
process.on('exit', () => rmSync(folder, { recursive: true }))
execFileSync('npm', ['install', '--prefix', folder, '--ignore-scripts', '--no-audit', 'http-cache-tests@0.4.5'])
process.chdir(join(folder, 'node_modules/http-cache-tests'))

const [origin, visitors, admin] = [await freePort(), await freePort(), await freePort()]
const settings = { config_protocol: 'http', config_port: origin, config_pidfile: 'pid', config_base: `http://127.0.0.1:${visitors}`, package_config_id: '' }
for (const [name, value] of Object.entries(settings)) process.env[`npm_${name}`] = value
// The suite's server would listen on every address.
http.Server.prototype.listen = function (port) { return net.Server.prototype.listen.call(this, port, '127.0.0.1') }
await import(resolve('server/server.mjs'))

const flags = `proxy --profile rfc9111 --to http://127.0.0.1:${origin} --listen 127.0.0.1:${visitors} --admin-listen 127.0.0.1:${admin}`
const stdio = ['ignore', 'pipe', 'inherit']
const proxy = spawn(binary, flags.split(' '), { stdio }).on('exit', () => process.exit(2))
process.on('exit', () => proxy.kill())
await once(proxy.stdout, 'data')
const results = JSON.parse(await text(spawn(process.execPath, ['--no-warnings', 'cli.mjs'], { stdio }).stdout))

const main = (await import(resolve('tests/index.mjs'))).default.flatMap(group => group.tests)
const groups = {
  required: main.filter(test => (test.kind ?? 'required') === 'required'),
  optimal: main.filter(test => test.kind === 'optimal'),
  'Surrogate-Control': (await import(resolve('tests/surrogate-control.mjs'))).default.tests.filter(test => test.kind !== 'check')
}
let unexplained = 0
for (const [name, tests] of Object.entries(groups)) {
  const run = tests.filter(test => !test.browser_only)
  const failed = run.filter(test => results[test.id] !== true)
  console.log(`${name}: ${run.length - failed.length} of ${run.length}`)
  for (const { id } of failed) {
    const isExplained = EXPLAINED.some(pattern => pattern.test(id))
    unexplained += !isExplained
    console.log(`  ${isExplained ? 'explained' : 'FAILED'} ${id}: ${results[id]}`)
  }
}
process.exit(unexplained ? 1 : 0)
