// Runs the public suite http-cache-tests against the proxy with `profile = "rfc9111"`.
//
//   node daemon/proxy/tests/conformance.mjs [--suite DIR] [--regions] [--results FILE]
//
//   --suite DIR     a checkout of the suite that is ready to run. Default: release 0.4.5, installed from npm into a temporary directory
//   --regions       three regions with `shield = true` instead of one daemon. All requests enter at the first region
//   --results FILE  also write the result of every test there, as JSON
//
// The binary is target/release/isochrone, or the one that ISOCHRONE_BINARY names.
// Exit code: 0 if README.md explains every failure, 1 if not, 2 if the suite could not run.

import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import http from 'node:http'
import net from 'node:net'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { createInterface } from 'node:readline'
import { text } from 'node:stream/consumers'
import { setTimeout as sleep } from 'node:timers/promises'
import { parseArgs } from 'node:util'

// Failures that README.md explains.
const EXPLAINED = [/^partial-store-partial-/, /^conditional-lm-fresh-no-lm$/]
// Further ones in release 0.4.5, which is older than RFC 9111.
const EXPLAINED_IN_RELEASE = [
  /^age-parse-(nonnumeric|negative|float|prefix-twoline|dup-.*|.*parameter)$/,
  /^stale-close-/,
  /^304-etag-update-response-ETag$/
]
const READY_TIMEOUT_MS = 60_000

async function freePort () {
  const server = net.createServer().listen(0, '127.0.0.1')
  await once(server, 'listening')
  const { port } = server.address()
  await once(server.close(), 'close')
  return port
}

function installRelease () {
  execFileSync('npm', ['install', '--prefix', scratch, '--ignore-scripts', '--no-audit', 'http-cache-tests@0.4.5'], {
    timeout: 600_000,
    killSignal: 'SIGKILL',
  })
  return join(scratch, 'node_modules/http-cache-tests')
}

// Starts a child that is stopped before this script exits.
function start (program, args) {
  const child = spawn(program, args, { stdio: ['pipe', 'pipe', 'inherit'] })
  children.push({ child, closed: new Promise(resolve => child.on('close', resolve)) })
  return child.on('error', error => console.error(error.message))
}

// Starts isochrone, and returns the line that it prints when it is ready.
async function startIsochrone (args) {
  const { stdout } = start(binary, args)
  for await (const line of createInterface({ input: stdout })) {
    stdout.resume()
    return line
  }
  throw new Error(`${binary} ${args[0]} exited before it was ready`)
}

// Each of these two returns the URL that the suite's client uses.
async function startOneDaemon (origin) {
  const [listen, admin] = [`127.0.0.1:${await freePort()}`, `127.0.0.1:${await freePort()}`]
  await startIsochrone(['proxy', '--profile', 'rfc9111', '--to', origin, '--listen', listen, '--admin-listen', admin, '--set', 'proxy.log.format=off'])
  return `http://${listen}`
}

async function startThreeRegions (origin) {
  const ready = await startIsochrone(['dev', '-o', 'json', '--port-base', '0', '--origin', origin, '--data-dir', join(scratch, 'dev')])
  const { regions } = JSON.parse(ready)
  const body = `[[origin]]\nhosts = "*"\nupstreams = "${origin}"\nprofile = "rfc9111"\nshield = true\n` +
    '[[origin.rule]]\nmatch = { path = "/site-is-active" }\nrespond = 204\n'
  const applied = await fetch(`${regions[0].admin}/v1/admin/apply`, { method: 'POST', headers: { 'Content-Type': 'application/toml' }, body })
  if (!applied.ok) throw new Error(`the cluster file was refused: ${await applied.text()}`)
  for (const { proxy } of regions) {
    await waitFor(`${proxy} serves the site`, async () => (await fetch(`${proxy}/site-is-active`)).status === 204)
  }
  // Without this check a run could pass without ever using the shield.
  await waitFor('a miss goes through another region', async attempt => {
    const response = await fetch(`${regions[0].proxy}/shield-probe-${attempt}`)
    return /detail=home/.test(response.headers.get('cache-status'))
  })
  return regions[0].proxy
}

async function waitFor (what, condition) {
  const deadline = Date.now() + READY_TIMEOUT_MS
  for (let attempt = 0; !await condition(attempt); attempt++) {
    if (Date.now() > deadline) throw new Error(`timed out waiting until ${what}`)
    await sleep(50)
  }
}

// Starts the suite's origin server in this process, on loopback only, and returns its URL.
async function startOrigin (engine) {
  const port = await freePort()
  Object.assign(process.env, { npm_config_protocol: 'http', npm_config_port: port, npm_config_pidfile: join(scratch, 'pid') })
  const { createServer } = http
  http.createServer = handle => createServer((request, response) => {
    if (!request.url.startsWith('/shield-probe-')) return handle(request, response)
    response.writeHead(200, { 'Cache-Control': 'max-age=60', 'Content-Length': 5 }).end('probe')
  })
  http.Server.prototype.listen = function (port) { return net.Server.prototype.listen.call(this, port, '127.0.0.1') }
  await import(resolve(engine, 'server/server.mjs'))
  return `http://127.0.0.1:${port}`
}

async function loadGroups () {
  const main = (await import(resolve('tests/index.mjs'))).default.flatMap(group => group.tests)
  const groups = {
    required: main.filter(test => (test.kind ?? 'required') === 'required'),
    optimal: main.filter(test => test.kind === 'optimal')
  }
  if (existsSync('tests/surrogate-control.mjs')) {
    groups['Surrogate-Control'] = (await import(resolve('tests/surrogate-control.mjs'))).default.tests.filter(test => test.kind !== 'check')
  }
  return groups
}

// Prints the counts and failures, and returns how many failures are unexplained.
function report (groups, results, explained) {
  let unexplained = 0
  for (const [name, tests] of Object.entries(groups)) {
    const run = tests.filter(test => !test.browser_only)
    const failed = run.filter(test => results[test.id] !== true)
    console.log(`${name}: ${run.length - failed.length} of ${run.length}`)
    for (const { id } of failed) {
      const isExplained = explained.some(pattern => pattern.test(id))
      unexplained += !isExplained
      console.log(`  ${isExplained ? 'explained' : 'FAILED'} ${id}: ${results[id]}`)
    }
  }
  return unexplained
}

async function main () {
  const { values: flags } = parseArgs({ options: { suite: { type: 'string' }, regions: { type: 'boolean' }, results: { type: 'string' } } })
  const resultsFile = flags.results && resolve(flags.results)
  process.chdir(flags.suite ?? installRelease())
  const isRelease = !existsSync('test-engine')
  const engine = isRelease ? '.' : 'test-engine'
  const origin = await startOrigin(engine)
  const base = await (flags.regions ? startThreeRegions(origin) : startOneDaemon(origin))
  Object.assign(process.env, { npm_config_base: base, npm_package_config_id: '' })
  const output = await text(start(process.execPath, ['--no-warnings', join(engine, 'cli.mjs')]).stdout)
  const results = JSON.parse(output)
  if (resultsFile) writeFileSync(resultsFile, output)
  return report(await loadGroups(), results, isRelease ? [...EXPLAINED, ...EXPLAINED_IN_RELEASE] : EXPLAINED) ? 1 : 0
}

async function exit (code) {
  for (const { child } of children) child.kill()
  await Promise.all(children.map(({ closed }) => closed))
  rmSync(scratch, { recursive: true, force: true })
  process.exit(code)
}

function fail (error) {
  console.error(error)
  return exit(2)
}

const binary = resolve(process.env.ISOCHRONE_BINARY ?? 'target/release/isochrone')
const scratch = mkdtempSync(join(tmpdir(), 'conformance-'))
const children = []
process.on('uncaughtException', fail)
for (const signal of ['SIGINT', 'SIGTERM']) process.on(signal, () => exit(2))
await main().then(exit, fail)
