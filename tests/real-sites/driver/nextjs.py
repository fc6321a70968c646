"""Next.js, with checks of client-side navigation, middleware, draft mode, revalidateTag and a deploy."""

import contextlib
import os
import shutil
from typing import NamedTuple

from playwright.sync_api import Request

from browser import SITE_URL, User
from cluster import BINARY
from scenario import NEW_TITLE, OLD_TITLE, Site, passed
from system import Reply, check, get, run, wait_until

NEXT = ["node", "node_modules/next/dist/bin/next"]


class PayloadRequest(NamedTuple):
    """A request for a React Server Components payload, as the router sent it."""

    port: int
    target: str
    headers: dict[str, str]

    def replay(self) -> Reply:
        return get(self.port, self.target, self.headers)


def wait_for_release(user: User, release: str) -> None:
    """Waits until the page's scripts have loaded and run."""
    user.page.wait_for_selector(f"[data-running={release}]", state="attached")


def follow_link(user: User, label: str) -> None:
    user.page.get_by_role("link", name=label).click()
    user.page.wait_for_selector(f"main#{label.lower()}")


class NextJs(Site):
    name = "nextjs"
    personal_paths = ("/account",)
    payload_requests: list[PayloadRequest]

    def start(self) -> str:
        self.env |= {"NEXT_TELEMETRY_DISABLED": "1", "NEXT_IGNORE_INCORRECT_LOCKFILE": "1"}
        run(
            ["npm", "ci", "--engine-strict", "--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier", "--prefer-offline"],
            self.directory,
        )
        (self.directory / "title.txt").write_text(OLD_TITLE)
        self.server = self.stack.enter_context(contextlib.ExitStack())
        self.start_release("first")
        return f"{run([*NEXT, '--version'], self.directory, self.env)}, Node.js {run(['node', '--version'])}"

    def start_release(self, release: str) -> None:
        self.env["NEXT_PUBLIC_RELEASE"] = release
        run([*NEXT, "build"], self.directory, self.env)
        self.server.close()
        self.server.enter_context(self.serve([*NEXT, "start", "--hostname", "127.0.0.1", "--port", str(self.port)]))

    def before_edit(self, editors: list[User]) -> None:
        self.check_cookie_gate({"member": editors[0].cookies()["member"]}, "/members", "Only for members")
        passed("a static page behind middleware is shown only with its cookie, whose name the preset does not know")
        # The cookie is marked Secure, so the browser does not keep it from plain HTTP.
        set_cookie = editors[0].submit("/account", {}, "Preview drafts").header_value("set-cookie") or ""
        name, _, value = set_cookie.split(";")[0].partition("=")
        check(name == "__prerender_bypass", f"draft mode set no cookie of the expected name: {set_cookie!r}")
        self.check_cookie_gate({name: value}, "/article", "Unpublished draft")
        passed("drafts are shown only in draft mode")

        self.payload_requests = [request for reader in self.browsers.new_users() for request in self.navigate(reader, OLD_TITLE)]
        for request in self.payload_requests:
            request.replay()
            status = request.replay().headers["cache-status"]
            check("; hit" in status, f"{request.target} is not cached: {status}")
        self.payload_requests = [request for request in self.payload_requests if OLD_TITLE in request.replay().text]
        check(len({request.port for request in self.payload_requests}) == 3, "some region got no ?_rsc= request for the article's title")
        passed("client-side navigation works, and its ?_rsc= responses are cached")

    def check_cookie_gate(self, cookies: dict[str, str], path: str, secret: str) -> None:
        """Only a user with these cookies gets `secret`, whichever user comes first."""
        for insider, reader in zip(self.browsers.new_users(), self.browsers.new_users(), strict=True):
            insider.set_cookies(cookies)
            reader.renew_analytics_cookies()
            for _ in range(2):
                load = insider.load(path)
                check(secret in load.html, f'with the cookies {list(cookies)}, "{secret}" is not in {load.description}')
                load = reader.load(path)
                check(secret not in load.html, f'leak: without the cookies {list(cookies)}, "{secret}" is in {load.description}')
            insider.context.close()
            reader.context.close()

    def navigate(self, reader: User, title: str) -> list[PayloadRequest]:
        """Follows links from the home page to the article and back, and returns the router's requests."""
        requests: list[Request] = []
        reader.renew_analytics_cookies()
        reader.page.goto("/")
        reader.page.on("request", lambda request: requests.append(request))
        reader.page.reload()
        wait_for_release(reader, "first")
        for label in ("Article", "Home"):
            follow_link(reader, label)
            check(title in reader.page.inner_text("main"), f'the link to {label} in {reader.region.name} does not show "{title}"')
        check(sum(request.is_navigation_request() for request in requests) == 1, "a link caused a full page load")
        payloads = [
            PayloadRequest(reader.region.proxy_port, request.url.removeprefix(SITE_URL), request.headers)
            for request in requests
            if "_rsc=" in request.url
        ]
        reader.context.close()
        return payloads

    def after_purge(self) -> None:
        for request in self.payload_requests:
            reply = request.replay()
            check(NEW_TITLE in reply.text, f"{request.target} does not show the edit after the purge: {reply.headers['cache-status']}")
        for reader in self.browsers.new_users():
            self.navigate(reader, NEW_TITLE)
        passed(f"the purges of two URLs removed their ?_rsc= variants ({len(self.payload_requests)} requests replayed)")

    def at_end(self, editors: list[User]) -> None:
        self.check_revalidate_tag(editors[0])
        self.check_deploy()

    def check_revalidate_tag(self, editor: User) -> None:
        """Next.js serves the old page once more after revalidateTag, and the proxy must not store that."""
        ports = [region.proxy_port for region in self.cluster.regions]
        for port in ports:
            check(OLD_TITLE in get(port, "/headline").text, "/headline changed before its tag was revalidated")
        purges = self.cluster.purge_requests()
        editor.submit("/account", {}, "Refresh headline")
        wait_until(lambda: self.cluster.purge_requests() > purges, "the purge of /headline")
        for port in ports:
            wait_until(lambda port=port: NEW_TITLE in get(port, "/headline").text, "the edit on /headline")
            wait_until(lambda port=port: "; hit" in get(port, "/headline").headers["cache-status"], "a hit on /headline")
        passed("a page that revalidateTag regenerates in the background is replaced in every region")

    def check_deploy(self) -> None:
        open_tabs, readers = self.browsers.new_users(), self.browsers.new_users()
        for user in open_tabs:
            user.load("/")
            wait_for_release(user, "first")
        self.start_release("second")
        for reader in readers:
            check("Release first" in reader.load("/").html, "the old release was not cached, so the purge would prove nothing")
        binaries = self.directory / "bin"
        binaries.mkdir()
        (binaries / "isochrone").symlink_to(BINARY)
        env = {"PATH": f"{binaries}:{os.environ['PATH']}", "ISOCHRONE_ADMIN_URL": self.cluster.regions[1].admin_url}
        run([shutil.which("sh"), "after-deploy.sh"], self.directory, env)
        for reader, tab in zip(readers, open_tabs, strict=True):
            load = reader.load("/")
            check("Release second" in load.html, f"the old release is still in {load.description}")
            wait_for_release(reader, "second")
            follow_link(reader, "Article")
            follow_link(tab, "Login")
            wait_for_release(tab, "second")
        passed("after a deploy and its purge, every region serves the new release, also to tabs of the old one")
