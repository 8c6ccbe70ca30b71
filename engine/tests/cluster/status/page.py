#!/usr/bin/env python3
"""Opens the status page in headless Chromium and prints its rendered contents.

    page.py URL [--seconds 4] [--width 1200] [--dark] [--screenshot FILE]

Prints one JSON object with the page's texts and any script errors. Exits with 77 if Chromium is not installed.
"""

import argparse
import json
import pathlib
import sys
import time

sys.path.insert(0, str(pathlib.Path(__file__).parents[4] / "scripts"))
from browser import chromium  # noqa: E402

READ_PAGE = """JSON.stringify({
    title: document.title,
    health: document.getElementById("health").textContent,
    stale: document.body.classList.contains("stale"),
    tiles: [...document.querySelectorAll(".tile")].map((tile) => tile.innerText.replace("\\n", " ")),
    nodes: [...document.querySelectorAll("#nodes tr")].map((row) => row.innerText),
    topics: [...document.querySelectorAll("#topics tr")].map((row) => row.innerText),
    curve: document.getElementById("curve").getAttribute("d") || "",
    overflow: [document.documentElement, ...document.querySelectorAll(".card")]
        .some((box) => box.scrollWidth > box.clientWidth),
})"""


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("url")
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--width", type=int, default=1200)
    parser.add_argument("--dark", action="store_true")
    parser.add_argument("--screenshot")
    arguments = parser.parse_args()
    with chromium(arguments.width, arguments.dark) as browser:
        browser.open_page(arguments.url)
        # Wait for at least two polls, because rates are computed from their difference.
        time.sleep(arguments.seconds)
        seen = json.loads(browser.evaluate(READ_PAGE))
        seen["errors"] = browser.errors
        print(json.dumps(seen, indent=1))
        if arguments.screenshot:
            browser.screenshot(arguments.screenshot)


if __name__ == "__main__":
    main()
