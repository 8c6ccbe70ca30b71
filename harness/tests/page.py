#!/usr/bin/env python3
"""Tests reports in headless Chromium: the tabs, the height of the overview, the layout and the use of the network.

    page.py index.html... [--screenshots DIR]

Fails at the first violated check. Exits with 77 if Chromium is not installed.
"""

import argparse
import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "scripts"))
from browser import chromium  # noqa: E402

TABS = ["overview", "throughput", "latency", "cost", "failures", "raw"]
# The window's width and height, and the number of screens that the overview may fill. The chart of the
# whole result grows with the number of workloads, so it does not count.
WINDOWS = {"wide": (1440, 900, 2.5), "narrow": (390, 844, 4)}
STATE = """({
    shown: [...document.querySelectorAll(".tab")].filter((tab) => tab.offsetParent).map((tab) => tab.id),
    height: document.body.offsetHeight - (document.querySelector(".whole")?.offsetHeight ?? 0),
    illegible: [...document.querySelectorAll(".whole svg")].flatMap((svg) => {
        const frame = svg.getBoundingClientRect();
        const texts = [...svg.querySelectorAll("text")].map((text) => [text.textContent, text.getBoundingClientRect()]);
        const overlap = (a, b) => a !== b && a.left < b.right && b.left < a.right && Math.abs(a.top - b.top) < 10;
        const isBad = (box) => box.height < 11 || box.left < frame.left - 2 || box.right > frame.right + 2
            || texts.some(([, other]) => overlap(box, other));
        return frame.width ? texts.filter(([, box]) => isBad(box)).map(([words]) => words) : [];
    }),
    scrolled: scrollY,
    overflow: [document.documentElement, ...document.querySelectorAll(".card:not(.scroll)")]
        .filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.innerText.slice(0, 60)),
    broken: [...document.querySelectorAll("a[href^='#']")].map((link) => link.hash)
        .filter((hash) => !document.getElementById(hash.slice(1))),
    plots: [...document.querySelectorAll(".plot")].filter((plot) => plot.offsetParent)
        .map((plot) => [...plot.children].filter((size) => size.offsetParent).length),
    scripts: document.scripts.length,
})"""


def load(browser, url):
    browser.open_page(url)
    browser.call("Runtime.evaluate", awaitPromise=True, expression="""new Promise((done) =>
        document.readyState === "complete" ? done() : addEventListener("load", done))""")
    return browser.evaluate(STATE)


def press(browser, key, code):
    for kind in ("keyDown", "keyUp"):
        browser.call("Input.dispatchKeyEvent", type=kind, key=key, code=key, windowsVirtualKeyCode=code)


def check(browser, url, height_max, save):
    state = load(browser, url)
    assert not (state["overflow"] or state["broken"] or state["scripts"] or state["illegible"]), state
    # The page of all published runs has no tabs.
    if not state["shown"]:
        save("page")
        return
    assert state["shown"] == ["overview"] and state["height"] <= height_max, state
    for tab in TABS:
        browser.evaluate("document.querySelector('nav a').focus()")
        for _ in range(TABS.index(tab)):
            press(browser, "Tab", 9)
        press(browser, "Enter", 13)
        state = browser.evaluate(STATE)
        assert state["shown"] == [tab] and not state["overflow"] and not state["scrolled"], state
        assert all(sizes == 1 for sizes in state["plots"]), f"a plot is shown in exactly one size: {state}"
        save(tab)
    assert load(browser, url + "#cost")["shown"] == ["cost"], "a link opens its tab"
    assert load(browser, url + "#rows")["shown"] == ["raw"], "a link into a tab opens that tab"


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("pages", type=pathlib.Path, nargs="+")
    parser.add_argument("--screenshots", type=pathlib.Path, help="save each tab in the light and the dark scheme")
    arguments = parser.parse_args()
    for window, (width, height, screens) in WINDOWS.items():
        with chromium(width, height=height) as browser:
            for page in arguments.pages:

                def save(tab):
                    for scheme in ("dark", "light") if arguments.screenshots else ():
                        features = [{"name": "prefers-color-scheme", "value": scheme}]
                        browser.call("Emulation.setEmulatedMedia", features=features)
                        browser.screenshot(arguments.screenshots / f"{page.parent.name}-{tab}-{window}-{scheme}.png")

                print(f"{page}, {window}", file=sys.stderr)
                url = page.resolve().as_uri()
                browser.urls.clear()
                check(browser, url, screens * height, save)
                assert set(browser.urls) == {url}, f"the page must load nothing else: {browser.urls}"
            assert not browser.errors, browser.errors


if __name__ == "__main__":
    main()
