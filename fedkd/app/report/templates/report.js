// Adds tooltips, row and column filters and sorting.
// Reports remain readable without JavaScript.
(() => {
  const all = (selector, within = document) => [...within.querySelectorAll(selector)];
  document.documentElement.classList.add("script");

  // Replace native tooltips, which appear only after a delay.
  for (const title of all("main svg title")) {
    title.parentNode.dataset.tip = title.textContent;
    title.remove();
  }
  for (const element of all("main [title]")) {
    element.dataset.tip = element.title;
    element.removeAttribute("title");
  }
  const tip = document.body.appendChild(document.createElement("div"));
  tip.id = "tip";
  document.addEventListener("pointerover", event => {
    const element = event.target.closest("[data-tip]");
    tip.style.visibility = element ? "visible" : "hidden";
    if (!element) return;
    tip.textContent = element.dataset.tip;
    const target = element.getBoundingClientRect(), size = tip.getBoundingClientRect();
    const left = Math.min(event.clientX + 12, innerWidth - size.width - 8);
    const above = target.top - size.height - 8;
    tip.style.left = `${Math.max(8, left)}px`;
    tip.style.top = `${above < 8 ? target.bottom + 8 : above}px`;
  });

  // Checkboxes toggle a model's rows or a metric's columns in all tables and charts.
  for (const box of all(".choose input")) {
    box.addEventListener("change", () => {
      for (const element of all(`[data-${box.name}]`))
        if (element.dataset[box.name] === box.value) element.classList.toggle("off", !box.checked);
    });
  }

  // Clicking a column header sorts the rows within each group.
  const toNumber = text => parseFloat(text.replace("\u2212", "-").replace(/,/g, ""));
  const compare = (a, b) => {
    const [x, y] = [a, b].map(toNumber);
    return isNaN(x) || isNaN(y) ? isNaN(x) - isNaN(y) || a.localeCompare(b) : x - y;
  };
  for (const heading of all(".sorted th")) {
    heading.tabIndex = 0;
    heading.addEventListener("keydown", event => event.key === "Enter" && heading.click());
    heading.addEventListener("click", () => {
      const order = heading.ariaSort === "descending" ? "ascending" : "descending";
      for (const other of heading.parentNode.cells) other.removeAttribute("aria-sort");
      heading.ariaSort = order;
      const text = row => row.cells[heading.cellIndex].textContent.trim();
      for (const body of heading.closest("table").tBodies) {
        const rows = [...body.rows].filter(row => !row.matches(".group"));
        rows.sort((a, b) => (order === "ascending" ? 1 : -1) * compare(text(a), text(b)));
        body.append(...rows);
      }
    });
  }
})();
