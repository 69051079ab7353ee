// Marks the tables that don't fit, and gives each cell its column's name. `style.css` stacks them on a phone.
window.addEventListener("load", () => {
    for (const table of document.querySelectorAll(".table-wrapper table")) {
        table.classList.toggle("too-wide", table.offsetWidth > table.parentElement.offsetWidth);

        const headings = table.querySelectorAll("th");
        for (const cell of table.querySelectorAll("td")) {
            cell.dataset.column = headings[cell.cellIndex].textContent;
        }
    }
});
