#!/usr/bin/env python3
"""Uses the console in headless Chromium, and fails if a page lacks a text, overflows or logs an error.

    console.py URL STEPS [--width 1280] [--dark]

STEPS is a JSON list. A step may `open` a hash route or `click` a selector, then waits until the page `shows` all of a
list of texts, and may save a `screenshot`. Exits with 77 if Chromium is not installed.
"""

import argparse
import json
import pathlib
import sys
import time

sys.path.insert(0, str(pathlib.Path(__file__).parents[4] / "scripts"))
from browser import chromium  # noqa: E402

TIMEOUT_S = 60
POLL_S = 0.1


def wait_for(browser, texts):
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        shown = browser.evaluate("document.body?.innerText") or ""
        missing = [text for text in texts if text not in shown]
        if not missing:
            return
        assert time.monotonic() < deadline, f"the page lacks {missing}; errors: {browser.errors}\n{shown[:4000]}"
        time.sleep(POLL_S)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("url")
    parser.add_argument("steps", type=json.loads)
    parser.add_argument("--width", type=int, default=1280)
    parser.add_argument("--dark", action="store_true")
    arguments = parser.parse_args()
    with chromium(arguments.width, arguments.dark, height=720) as browser:
        browser.open_page(arguments.url)
        wait_for(browser, ["Nodes reachable"])
        for action in arguments.steps:
            if "open" in action:
                browser.evaluate(f"location.hash = {json.dumps(action['open'])}")
            if "click" in action:
                browser.evaluate(f"document.querySelector({json.dumps(action['click'])}).click()")
            wait_for(browser, action["shows"])
            if "screenshot" in action:
                browser.screenshot(action["screenshot"])
            assert browser.evaluate("document.documentElement.scrollWidth <= innerWidth"), f"{action} overflows"
            assert browser.evaluate("document.querySelector('main :is(img, script)') === null"), f"{action} has markup"
        assert not browser.errors, browser.errors
        foreign = [url for url in browser.urls if not url.startswith((arguments.url, "data:"))]
        assert not foreign, foreign


if __name__ == "__main__":
    main()
